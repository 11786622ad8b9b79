"""Warn about members that a series does not use, and about too few members.

The warnings depend only on the stored records of the latest rounds, so they survive a restart.
"""

from collections import defaultdict
from collections.abc import Iterator

from gradsharding._coordinator.rounds.participation import member_outcomes
from gradsharding._coordinator.rounds.results import committed_manifest, ended_manifest
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._shared.store import Bucket
from gradsharding._shared.text import and_more
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

UNUSED_ROUNDS = 3
"""The number of rounds in a row after which an unused member is reported, plus ``maxStaleness``."""

SAMPLED_ROUNDS = 50
"""How many rounds a sampled series looks back for a member's latest turns."""

_MAX_NAMED = 8
"""Maximum names in a message, which must fit into a status and an Event."""

_CAUSES = {
    "Unchosen": "not chosen by the method",
    "Unused": "delivered, but the round failed",
    "SatOut": "skipped by site",
}


class AbsenceTracker:
    """Reads the record of each ended round once. Makes no request for a series without members."""

    def __init__(self, series: SeriesSpec, output: Bucket) -> None:
        self._series = series
        self._output = output
        # A site whose updates are S rounds late is used in only one of S + 1 rounds.
        reach = series.late_updates.max_staleness if series.late_updates else 0
        self._span = UNUSED_ROUNDS + reach
        self._statuses: dict[int, dict[str, str]] = {}
        """For each of the latest rounds in order, the status of each of its members."""

    def catch_up(self, progress: SeriesProgress) -> None:
        """Read the rounds that have ended since the last call. Raises StoreError."""
        series = self._series
        end = series.last_round + 1 if progress.current is None else progress.current
        reach = self._span if series.sampling is None else SAMPLED_ROUNDS
        latest = range(max(series.first_round, end - reach), end)
        if series.members is None or len(latest) < self._span:
            latest = range(0)
        self._statuses = {
            number: self._statuses[number] if number in self._statuses else self._read(number)
            for number in latest
        }

    def _read(self, number: int) -> dict[str, str]:
        key = self._series.output_key(number)
        manifest = committed_manifest(self._output, key) or ended_manifest(self._output, key)
        if manifest is None:
            return {}
        prefix = self._series.updates_location(number)[1]
        outcomes = member_outcomes(manifest, prefix)
        return {name: outcome.status for name, outcome in outcomes.items()}

    def _unused(self) -> dict[str, str]:
        """Return the latest status of each member that was not used in any of its latest turns."""
        turns: defaultdict[str, list[str]] = defaultdict(list)
        for statuses in self._statuses.values():
            for name, status in statuses.items():
                turns[name].append(status)
        return {
            name: statuses[-1]
            for name, statuses in turns.items()
            if len(statuses) >= self._span and "Used" not in statuses[-self._span :]
        }

    def warnings(self) -> Iterator[ModelWarning]:
        """Yield the current warnings. They name no round, so that they are not repeated."""
        series = self._series
        if series.members is None:
            return
        names = series.trainer_names
        needed = series.round(series.first_round, None).updates.min_count
        if len(names) < needed:
            yield ModelWarning(
                WarningCode.TOO_FEW_MEMBERS,
                f"spec.members lists {len(names)}, but a round needs {needed} updates: add "
                "members, or lower spec.template.updates.minCount",
            )
        latest = self._unused()
        if unused := [name for name in names if name in latest]:
            rounds = "rounds" if series.sampling is None else "rounds that sampled them"
            message = (
                f"the last {self._span} {rounds} used no update of {_named(unused, latest)}. "
                "Run gradsharding report for the reasons"
            )
            if any(latest[name] == "Absent" for name in unused):
                message += (
                    ". If a site is too slow, raise spec.template.updates.deadlineSeconds; if it "
                    "has left, remove it from spec.members"
                )
            yield ModelWarning(WarningCode.MEMBER_UNUSED, message)


def _named(names: list[str], statuses: dict[str, str]) -> str:
    """Group members by their latest status. Those that only a failed round left unused come last."""
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for name in sorted(names, key=lambda name: statuses[name] == "Unused")[:_MAX_NAMED]:
        groups[_CAUSES.get(statuses[name], statuses[name].lower())].append(name)
    rest = and_more(len(names) - _MAX_NAMED)
    return "; ".join(f"{', '.join(group)} ({cause})" for cause, group in groups.items()) + rest
