"""Find the members whose values are far from the median of their round, and since when. No I/O.

Sites with different data differ too, so an outlier is not necessarily faulty.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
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


@dataclass(slots=True)
class _Streak:
    """An unbroken run of one member's distances above 1."""

    first_round: int
    last_round: int = 0
    last: float = 0.0
    peak: float = 0.0
    total: float = 0.0

    def add(self, number: int, distance: float) -> None:
        self.last_round = number
        self.last = distance
        self.peak = max(self.peak, distance)
        self.total += distance

    def ends_at(self, distance: float) -> bool:
        """A site with merely different data may also diverge, which needs its own date."""
        is_jump = self.last < _LARGE_DISTANCE and distance > self.last * _LARGE_DISTANCE
        return distance <= 1 or is_jump


class OutlierSearch:
    """Reads each round's values once, so that a new round costs the same in a long series."""

    def __init__(self) -> None:
        self._medians: dict[str, dict[int, float]] = defaultdict(dict)
        """By metric and round."""
        self._open: dict[tuple[str, str], _Streak] = {}
        """By member and metric."""
        self._ended: dict[Outlier, float] = {}
        """The peak of each past outlier."""

    def add(self, summary: _RoundValues) -> None:
        """Take the next round that has values."""
        if summary.discarded:
            return
        for name in summary.sites:
            for member, distance in _distances(name, summary, self._medians[name]):
                streak = self._open.get((member, name))
                if streak is not None and streak.ends_at(distance):
                    del self._open[member, name]
                    if streak.total >= _LARGE_DISTANCE:
                        past = Outlier(member, name, streak.first_round, streak.last_round, False)
                        self._ended[past] = streak.peak
                if distance > 1:
                    streak = self._open.setdefault((member, name), _Streak(summary.round))
                    streak.add(summary.round, distance)

    def outliers(self, rounds: Sequence[_RoundValues]) -> tuple[Outlier, ...]:
        """List the outliers, the furthest first. ``rounds`` include those without values."""
        latest = latest_rounds(rounds, (member for member, _ in self._open))
        peaks = dict(self._ended)
        for (member, name), streak in self._open.items():
            is_current = member in latest and streak.last_round == latest[member].round
            found = Outlier(member, name, streak.first_round, streak.last_round, is_current)
            peaks[found] = streak.peak
        return tuple(sorted(peaks, key=lambda found: (-peaks[found], found.member, found.metric)))


def latest_rounds(
    rounds: Sequence[_RoundValues], members: Iterable[str]
) -> dict[str, _RoundValues]:
    """Map each of the members to the last round that counts and used its update.

    That round may lack its values, as after a NaN loss. Earlier ones must not pass for current.
    """
    missing = set(members)
    latest: dict[str, _RoundValues] = {}
    for summary in reversed(rounds):
        if not missing:
            break
        if not summary.discarded:
            found = [member for member in missing if _has_used(summary, member)]
            latest |= dict.fromkeys(found, summary)
            missing.difference_update(found)
    return latest


def _has_used(summary: _RoundValues, member: str) -> bool:
    outcome = summary.clients.get(member)
    if outcome is not None and outcome.status == "Used":
        return True
    return any(member in metric.sites for metric in summary.sites.values())


def _distances(
    name: str, summary: _RoundValues, medians: dict[int, float]
) -> Iterator[tuple[str, float]]:
    """Yield each member's distance from the median, which is added to ``medians``."""
    metric = summary.sites[name]
    fresh = [value for site, value in metric.sites.items() if site not in summary.late_updates]
    if len(fresh) >= _MIN_SITES:
        medians[summary.round] = 2 * median(value / 2 for value in fresh)  # cannot overflow
    for member, value in metric.sites.items():
        late = summary.late_updates.get(member)
        origin = summary.round if late is None else late.origin
        if origin in medians:
            first = next(iter(medians.values()))
            yield member, _distance(name, metric.mode, value, medians[origin], first)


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
