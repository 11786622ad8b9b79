"""Find the members whose values are far from the median of their round, and since when. No I/O.

Sites with different data differ too, so an outlier is not necessarily faulty.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from math import inf
from statistics import median
from typing import Any, Protocol

from gradsharding.documents.site_values import NORM, SECONDS
from gradsharding.rounds.participation import Participation
from gradsharding.sdk.inspection.evaluations import SiteMetric, shortfall

_MIN_SITES = 3
"""With only two sites, both would be equally far from the median."""
_METRIC_SHARE = 0.1
_NORM_FACTOR = 3
_SLOW_FACTOR = 2
_SLOW_SECONDS = 2
"""Allows for the time between the runner's listings."""
_LARGE_DISTANCE = 10
"""A *distance* of 1 is the limit for a mark. A past outlier is listed if its own add up to this."""


class _RoundValues(Protocol):
    """What this module needs of a ``RoundSummary``, whose module imports this one."""

    @property
    def round(self) -> int: ...
    @property
    def discarded(self) -> bool: ...
    @property
    def clients(self) -> Mapping[str, Participation]: ...
    @property
    def sites(self) -> Mapping[str, SiteMetric]: ...
    @property
    def late_updates(self) -> Mapping[str, Any]: ...


@dataclass(frozen=True, slots=True)
class Outlier:
    """A member that was far from the median in each of its rounds within a range.

    Attributes:
        member: Its name.
        metric: A name in `RoundSummary.sites`.
        first_round: The first of those rounds.
        last_round: The last of them.
        is_current: Whether that is the latest round that used the member's update.
    """

    member: str
    metric: str
    first_round: int
    last_round: int
    is_current: bool


def find_outliers(rounds: Sequence[_RoundValues]) -> tuple[Outlier, ...]:
    """List the outliers in the rounds that count, the furthest first."""
    counted = [summary for summary in rounds if not summary.discarded]
    latest = latest_rounds(counted)
    peaks: dict[Outlier, float] = {}
    for name in {name for summary in counted for name in summary.sites}:
        for member, streak in _streaks(name, counted):
            is_current = max(streak) == latest[member].round
            outlier = Outlier(member, name, min(streak), max(streak), is_current)
            peaks[outlier] = max(streak.values())
    return tuple(sorted(peaks, key=lambda found: (-peaks[found], found.member, found.metric)))


def latest_rounds(rounds: Sequence[_RoundValues]) -> dict[str, _RoundValues]:
    """Map each member to the last round that counts and used its update.

    That round may lack its values, as after a NaN loss. Earlier ones must not pass for current.
    """
    latest: dict[str, _RoundValues] = {}
    for summary in dropwhile(lambda early: not early.sites, rounds):
        if not summary.discarded:
            used = [name for name, outcome in summary.clients.items() if outcome.status == "Used"]
            measured = [name for metric in summary.sites.values() for name in metric.sites]
            latest |= dict.fromkeys(used + measured, summary)
    return latest


def _streaks(name: str, rounds: Sequence[_RoundValues]) -> Iterator[tuple[str, dict[int, float]]]:
    """Yield a member and its distance by round, for each unbroken run of distances above 1."""
    streaks: dict[str, dict[int, float]] = {}
    for number, member, distance in _distances(name, rounds):
        streak = streaks.get(member)
        if streak and (distance <= 1 or _is_jump(streak, distance)):
            del streaks[member]
            if sum(streak.values()) >= _LARGE_DISTANCE:
                yield member, streak
        if distance > 1:
            streaks.setdefault(member, {})[number] = distance
    yield from streaks.items()


def _is_jump(streak: dict[int, float], distance: float) -> bool:
    """Notice that a site with merely different data has diverged, which needs its own date."""
    previous = streak[next(reversed(streak))]
    return previous < _LARGE_DISTANCE and distance > previous * _LARGE_DISTANCE


def _distances(name: str, rounds: Sequence[_RoundValues]) -> Iterator[tuple[int, str, float]]:
    """Yield a round, a member, and its distance from the median as a multiple of the limit."""
    medians: dict[int, float] = {}
    for summary in rounds:
        metric = summary.sites.get(name)
        if metric is None:
            continue
        fresh = [value for site, value in metric.sites.items() if site not in summary.late_updates]
        if len(fresh) >= _MIN_SITES:
            medians[summary.round] = 2 * median(value / 2 for value in fresh)  # cannot overflow
        for member, value in metric.sites.items():
            late = summary.late_updates.get(member)
            origin = summary.round if late is None else late.origin
            if origin in medians:
                first = next(iter(medians.values()))
                distance = _distance(name, metric.mode, value, medians[origin], first)
                yield summary.round, member, distance


def _distance(name: str, mode: str | None, value: float, middle: float, first: float) -> float:
    """Compare a value with the median of its round, given that of the ``first`` round."""
    if name == SECONDS:
        return _ratio(value, _SLOW_FACTOR * middle + _SLOW_SECONDS)
    if name == NORM:
        return _ratio(max(value, middle), min(value, middle) * _NORM_FACTOR)
    # This round's median alone would mark harmless differences between losses near zero. With the
    # largest value or median so far, one divergence would hide every other site from then on.
    scale = max(abs(middle), abs(first))
    if mode is None or scale == 0:  # such as a count of steps, or a metric that most sites lack
        return 0.0
    return _ratio(shortfall(value, middle, mode), _METRIC_SHARE * scale / 2)  # both are halved


def _ratio(value: float, limit: float) -> float:
    if limit > 0:
        return value / limit
    return inf if value > 0 else 0.0
