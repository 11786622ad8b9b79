"""Find the members whose values stand out, and since when. No I/O.

A value is compared with the median of its round, and with the member's own past. The median alone
would hide a fault a round later, once the faulty update has spoiled the others' values too.
Sites with different data differ as well, so an outlier is not necessarily faulty.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from statistics import median
from typing import Any, Protocol

from gradsharding._coordinator.rounds.participation import Participation
from gradsharding._shared.documents.site_values import NORM, SECONDS
from gradsharding._tools.reports.evaluations import SiteMetric, shortfall
from gradsharding.api.series import MAX, MIN

_MIN_SITES = 3
"""With only two sites, both would be equally far from the median."""
_METRIC_SHARE = 0.1
_SETBACK_SHARES = {MIN: 0.5, MAX: 0.3}
"""A setback exceeds this share of the previous value. A loss can grow further than a score can fall."""
_SETBACK_FLOOR = 0.05
"""It also exceeds this share of the first round's median, because losses near zero are noisy."""
_SETBACK_SWINGS = 1.5
"""And it exceeds this multiple of each earlier rise that passed, because some sites oscillate."""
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
    """A member whose value stood out in each of its rounds within a range.

    Attributes:
        member: Its name.
        metric: A name in `RoundSummary.sites`.
        first_round: The first of those rounds.
        last_round: The last of them.
        is_current: Whether that is the latest round that used the member's update.
        has_worsened: Whether the value became much worse than the member's own in `first_round`,
            unlike the others'. Otherwise it was only far from the median.
    """

    member: str
    metric: str
    first_round: int
    last_round: int
    is_current: bool
    has_worsened: bool = False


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

    def jumps_to(self, distance: float) -> bool:
        """A site with merely different data may also diverge, which needs its own date."""
        return self.last < _LARGE_DISTANCE and distance > self.last * _LARGE_DISTANCE


@dataclass(slots=True)
class _Past:
    """One member's values of a metric. A *rise* is a change for the worse, halved like a shortfall."""

    usual: float
    """The last value outside a setback."""
    largest_rise: float = 0.0
    swing: float = 0.0
    """The largest rise, apart from those of the current setback."""

    def limit(self, mode: str, first_median: float) -> float:
        """Return the rise above which a value is a setback."""
        size = max(_SETBACK_SHARES[mode] * abs(self.usual), _SETBACK_FLOOR * abs(first_median))
        return max(size / 2, _SETBACK_SWINGS * self.swing)

    def add(self, value: float, rise: float, is_setback: bool) -> None:
        self.largest_rise = max(self.largest_rise, rise)
        if not is_setback:
            self.usual = value
            self.swing = self.largest_rise


class _Streaks:
    """The open streaks of one kind by member and metric, and the large ones that have ended."""

    def __init__(self, has_worsened: bool) -> None:
        self.open: dict[tuple[str, str], _Streak] = {}
        self._ended: dict[Outlier, float] = {}
        self._has_worsened = has_worsened
        self._outlier = partial(Outlier, has_worsened=has_worsened)

    def add(self, member: str, name: str, number: int, distance: float) -> None:
        streak = self.open.get((member, name))
        # A setback keeps its date however it grows, or users would go back to a spoiled model.
        has_jumped = streak is not None and streak.jumps_to(distance) and not self._has_worsened
        if streak is not None and (distance <= 1 or has_jumped):
            del self.open[member, name]
            if streak.total >= _LARGE_DISTANCE:
                past = self._outlier(member, name, streak.first_round, streak.last_round, False)
                self._ended[past] = streak.peak
        if distance > 1:
            self.open.setdefault((member, name), _Streak(number)).add(number, distance)

    def peaks(self, latest: Mapping[str, _RoundValues]) -> dict[Outlier, float]:
        """Return the largest distance of each outlier, given each member's ``latest`` round."""
        peaks = dict(self._ended)
        for (member, name), streak in self.open.items():
            is_current = member in latest and streak.last_round == latest[member].round
            found = self._outlier(member, name, streak.first_round, streak.last_round, is_current)
            peaks[found] = streak.peak
        return peaks


class OutlierSearch:
    """Reads each round's values once, so that a new round costs the same in a long series."""

    def __init__(self) -> None:
        self._medians: dict[str, dict[int, float]] = defaultdict(dict)
        """By metric and round."""
        self._pasts: dict[str, dict[str, _Past]] = defaultdict(dict)
        """By metric and member."""
        self._differences = _Streaks(has_worsened=False)
        self._setbacks = _Streaks(has_worsened=True)

    def add(self, summary: _RoundValues) -> None:
        """Take the next round that has values."""
        if summary.discarded:
            return
        for name, metric in summary.sites.items():
            for member, distance in _distances(name, summary, self._medians[name]):
                self._differences.add(member, name, summary.round, distance)
            if name not in (NORM, SECONDS) and metric.mode and self._medians[name]:
                self._add_setbacks(name, summary.round, metric.sites, metric.mode)

    def outliers(self, rounds: Sequence[_RoundValues]) -> tuple[Outlier, ...]:
        """List the outliers in the order of ``SeriesReport``. ``rounds`` may lack values."""
        marked = (*self._differences.open, *self._setbacks.open)
        latest = latest_rounds(rounds, (member for member, _ in marked))
        peaks = self._setbacks.peaks(latest)
        explained = defaultdict(list)
        for setback in peaks:
            period = range(setback.first_round, setback.last_round + 1)
            explained[setback.member, setback.metric].append(period)
        for found, peak in self._differences.peaks(latest).items():
            periods = explained[found.member, found.metric]
            if not any(found.first_round in period for period in periods):
                peaks[found] = peak

        def rank(found: Outlier) -> tuple[float, float, str, str]:
            # The earliest lasting setback may well have caused the later ones.
            onset = found.first_round if found.has_worsened and found.is_current else inf
            return onset, -peaks[found], found.member, found.metric

        return tuple(sorted(peaks, key=rank))

    def _add_setbacks(self, name: str, number: int, values: Mapping[str, float], mode: str) -> None:
        """Compare each value with the member's own past."""
        pasts = self._pasts[name]
        rises = {
            member: shortfall(value, pasts[member].usual, mode)
            for member, value in values.items()
            if member in pasts
        }
        # A model that has become worse affects everyone, and some members more than others.
        shared = max(0.0, median(rises.values())) if len(rises) >= _MIN_SITES else inf
        first_median = next(iter(self._medians[name].values()))
        ongoing = self._setbacks.open
        for member, rise in rises.items():
            past = pasts[member]
            excess = rise if (member, name) in ongoing else rise - 2 * shared
            limit = past.limit(mode, first_median)
            self._setbacks.add(member, name, number, excess / limit if limit else 0.0)
            past.add(values[member], rise, (member, name) in ongoing)
        pasts |= {member: _Past(value) for member, value in values.items() if member not in rises}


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
