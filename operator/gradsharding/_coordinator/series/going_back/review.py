"""Work out what ``spec.discardedRounds`` means for the rounds that are stored.

A round descends from the one that its record names as ``before``. Going back follows these links
forward from a discarded round, and restarts after the last round that it reaches. The invariants are:

- The restart is stored before anything acts on it, so a runner may stop at any request.
- A dropped round stays dropped, even if a process that has not noticed yet completes it.
- Such a process may also start the restart's round from a dropped model. That round is dropped too.

Nothing here writes, apart from ``abort_uploads``. Every function may raise StoreError.
"""

from bisect import bisect_right
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from gradsharding._coordinator.rounds.reading.base_model import companion_keys
from gradsharding._coordinator.rounds.results import committed_manifest, ended_manifest
from gradsharding._coordinator.rounds.rules.cleanup import sweep_uploads
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.series.history import stored_models, stored_rounds
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.records import read_record
from gradsharding._coordinator.series.restart_record import restarts_key
from gradsharding._shared.store import Bucket
from gradsharding._shared.text import abbreviate
from gradsharding.api.restarts import Restart, Restarts
from gradsharding.api.series import SKIP, SeriesSpec
from gradsharding.errors import StoreRefused

_MAX_NAMED = 5
"""Maximum models in a message, which must fit into a status and an Event."""


class Review(NamedTuple):
    """The ``restarts`` that the record should hold, and the ``problems`` of the spec's entries."""

    restarts: Restarts
    problems: tuple[str, ...]


def review_discards(series: SeriesSpec, output: Bucket, progress: SeriesProgress) -> Review:
    """Apply the new entries to ``series.restarts``, under which ``progress`` was determined.

    An entry with a problem is left out. Makes no request for a series without entries or restarts.
    """
    rounds = _Rounds(series, output, progress)
    problems = _removed_entries(series, output)
    restarts = series.restarts
    if (stray := rounds.stray_round()) is not None:
        restarts = _with_restart(restarts, rounds.restart_without(stray, restarts))
    for entry in sorted(set(series.discarded_rounds) - set(restarts.entries)):
        if entry < series.first_round:
            problems.append(
                f"spec.discardedRounds names round {entry}, but the series begins with round "
                f"{series.first_round}"
            )
            continue
        if not rounds.has_started(entry):
            problems.append(
                f"spec.discardedRounds names round {entry}, which has not started: only a round "
                "that has started can be discarded"
            )
            continue
        restart = rounds.restart_without(entry, restarts)
        if restart is not None and _leaves_no_model(series, restart):
            problems.append(
                f"spec.discardedRounds names round {entry}, but no earlier model exists, because "
                "the series has no spec.initialModel: start a series under another prefix"
            )
            continue
        if restart is not None and rounds.would_reveal_update(restart):
            problems.append(
                f"spec.discardedRounds names round {entry}, but the secure round "
                f"{restart.discarded[0]} has succeeded. A second sum from the same model would "
                "reveal the update of any site that is in only one: continue from the newest "
                "model, or download an earlier one and use it without further rounds"
            )
            continue
        restarts = _with_restart(restarts, restart)
        restarts = replace(restarts, entries=(*restarts.entries, entry))
    return Review(restarts, tuple(problems))


def _removed_entries(series: SeriesSpec, output: Bucket) -> list[str]:
    removed = [
        entry
        for entry in series.restarts.entries
        if entry >= series.first_round and entry not in series.discarded_rounds
    ]
    if not removed:
        return []
    message = (
        f"spec.discardedRounds must still list round {removed[0]}, because discarding cannot be "
        f"undone ({output.name}/{restarts_key(series)} records it): restore the entry"
    )
    return [message]


def _leaves_no_model(series: SeriesSpec, restart: Restart) -> bool:
    """Return whether sites would have to continue from their own copies of a discarded model."""
    return bool(restart.discarded) and restart.model_round is None and not series.initial_model


def _with_restart(restarts: Restarts, restart: Restart | None) -> Restarts:
    if restart is None:
        return restarts
    return replace(restarts, history=(*restarts.history, restart))


class _Rounds:
    """The stored rounds of a series, and how they descend from each other."""

    def __init__(self, series: SeriesSpec, output: Bucket, progress: SeriesProgress) -> None:
        self._series = series
        self._output = output
        self._progress = progress
        ended = [series.first_round - 1, *progress.skipped, *progress.dropped]
        if progress.last_successful_round is not None:
            ended.append(progress.last_successful_round)
        self._last_ended = max(ended)

    def has_started(self, number: int) -> bool:
        """Return whether sites may have seen a round. Earlier releases stored no records."""
        if number <= self._last_ended:
            return True
        key = self._series.output_key(number)
        if read_record(self._output, key) is not None:
            return True
        return ended_manifest(self._output, key) is not None

    def stray_round(self) -> int | None:
        """Return the latest restart's round, if another process started it from a dropped model."""
        restarts = self._series.restarts
        latest = restarts.latest
        if latest is None or latest.round <= self._series.first_round:
            return None
        record = read_record(self._output, self._series.output_key(latest.round))
        if record is None or record.before is None or not restarts.drops(record.before):
            return None
        return latest.round

    def restart_without(self, entry: int, restarts: Restarts) -> Restart | None:
        """Drop a round and its descendants, or return None if nothing depends on that round."""
        if restarts.drops(entry):
            return None
        dropped = [entry]
        for number in count(entry + 1):
            if restarts.drops(number):
                continue
            if not self.has_started(number):
                break
            if self._descends(number, entry, restarts):
                dropped.append(number)
            elif dropped == [entry] and not self._has_succeeded(entry):
                return None  # it failed, and the series has skipped it
            else:
                break  # the series has gone back before, and the record was deleted
        discarded = tuple(filter(self._had_model, dropped))
        abandoned = tuple(sorted(set(dropped) - set(discarded)))
        return Restart(number, self._remaining(entry, restarts), discarded, abandoned)

    def would_reveal_update(self, restart: Restart) -> bool:
        """Return whether a secure series would publish a second sum from one model."""
        if self._series.secure is None or not restart.discarded:
            return False
        # A restart whose round has started is only being rebuilt, because its record was deleted.
        return not self.has_started(restart.round)

    def _descends(self, number: int, entry: int, restarts: Restarts) -> bool:
        before = self._before(number)
        return before is not None and (before >= entry or restarts.drops(before))

    def _remaining(self, entry: int, restarts: Restarts) -> int | None:
        """Return the newest ancestor of a round that still counts, or None for the initial model."""
        before = self._before(entry)
        while before is not None and restarts.drops(before):
            before = self._before(before)
        if before is None or before < self._series.first_round:
            return None
        return before

    def _before(self, number: int) -> int | None:
        record = read_record(self._output, self._series.output_key(number))
        if record is not None and (record.before is None or record.before < number):
            return record.before
        earlier = range(number - 1, self._series.first_round - 1, -1)
        counted = (other for other in earlier if not self._series.restarts.drops(other))
        return next(filter(self._has_succeeded, counted), None)

    def _has_succeeded(self, number: int) -> bool:
        """A deleted round has succeeded if the series passed it without skipping it."""
        key = self._series.output_key(number)
        if committed_manifest(self._output, key) is not None:
            return True
        last = self._progress.last_successful_round
        if last is None or number > last or number in self._progress.skipped:
            return False
        # A failed attempt proves nothing under the other policies, which run the round again.
        return self._series.on_round_failure != SKIP or ended_manifest(self._output, key) is None

    def _had_model(self, number: int) -> bool:
        """Tell a discarded round from an abandoned one, which leaves a record and no manifest."""
        key = self._series.output_key(number)
        if read_record(self._output, key) is None:
            return self._has_succeeded(number)
        return committed_manifest(self._output, key) is not None


def remaining_model(series: SeriesSpec, progress: SeriesProgress) -> str | None:
    """Return the key of the model that the series went back to, until a new round has succeeded."""
    restart = series.restarts.latest
    last = progress.last_successful_round
    if restart is None or restart.round <= series.first_round:
        return None
    if last is None:
        return series.initial_model
    return series.output_key(last) if last < restart.round else None


def describe_missing_model(series: SeriesSpec, output: Bucket, key: str) -> str:
    """Explain that the remaining model is gone, and name the models that could replace it."""
    try:
        numbers = stored_rounds(series, output).committed
        models = stored_models(series, output)
    except StoreRefused:
        numbers = []
        models = set()
    remaining = [
        f"that of round {number} (discard round {_next_counted(series, numbers, number)})"
        for number in reversed(numbers)
        if number in models and not series.restarts.drops(number)
    ]
    if series.initial_model is not None and output.stat(series.initial_model):
        first = _next_counted(series, numbers, series.first_round - 1)
        remaining.append(f"the initial model (discard round {first})")
    message = (
        f"spec.discardedRounds goes back to {output.name}/{key}, which no longer exists, so the "
        "series waits and retention deletes nothing. "
    )
    if not remaining:
        return message + "No earlier model remains: restore it, or start a new series"
    named = abbreviate(remaining, _MAX_NAMED)
    return message + f"Restore it, or go back further. These models remain: {named}"


def _next_counted(series: SeriesSpec, committed: list[int], number: int) -> int:
    """Return the first successful round after ``number`` that has not been dropped."""
    following = committed[bisect_right(committed, number) :]
    later = (other for other in following if not series.restarts.drops(other))
    return next(later, number + 1)


def abort_uploads(series: SeriesSpec, output: Bucket, number: int) -> None:
    """Abort the unfinished outputs of a round that was abandoned outside a cluster.

    The operator does the same when an AggregationRound is deleted.
    """
    record = read_record(output, series.output_key(number))
    if record is not None:
        spec = series.round(number, None)
        sweep_uploads(output, Keys(spec.output.key, record.digest[:16], companion_keys(spec)))
