"""Read the history of a series from the store."""

from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from sys import intern
from typing import Any, Literal

from gradsharding._coordinator.members.expiry import expiry_warning, read_marks
from gradsharding._coordinator.planning.estimates.traffic import recorded_bytes
from gradsharding._coordinator.planning.inputs.metrics import member_coverage
from gradsharding._coordinator.rounds.participation import (
    ABSENT,
    SITTING_OUT,
    Participation,
    client_outcomes,
)
from gradsharding._coordinator.rounds.reading.status_notices import find_notices
from gradsharding._coordinator.rounds.results import (
    committed_manifest,
    ended_manifest,
    manifest_damage,
)
from gradsharding._coordinator.rounds.secure import progress
from gradsharding._coordinator.rounds.state.outcome import stored_attempts
from gradsharding._coordinator.series.actions import Defer
from gradsharding._coordinator.series.history import committed
from gradsharding._coordinator.series.housekeeping.retention import is_commit_pruned
from gradsharding._coordinator.series.outcomes import RoundOutcomes
from gradsharding._coordinator.series.patience import read_stop
from gradsharding._coordinator.series.ranking.ranker import Ranker
from gradsharding._coordinator.series.records import read_record
from gradsharding._coordinator.series.restart_record import with_restarts
from gradsharding._coordinator.series.skipped_rounds import ends_in_failure, latest_failures
from gradsharding._coordinator.series.stepping.position import deferred
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.documents.local_tensors import describe_local_tensors
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding._shared.documents.sit_out import NOTICE_BYTES
from gradsharding._shared.text import abbreviate
from gradsharding._tools.reports.ancestry import Ancestry, AncestryReader
from gradsharding._tools.reports.evaluations import EvaluationSummary, StoredEvaluations
from gradsharding._tools.reports.outliers import Outlier, OutlierSearch
from gradsharding._tools.reports.report import (
    LateUpdate,
    RoundState,
    RoundSummary,
    SecureSummary,
    SeriesReport,
)
from gradsharding._tools.reports.site_values import MAX_UPDATES, read_site_values
from gradsharding._tools.running.series import pointer_bucket
from gradsharding._tools.session.resources import Resource, read_series
from gradsharding._tools.session.round_choice import any_round
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError, StoreRefused, TooManyObjects
from gradsharding.formats.names import client_of, is_candidate

OnListed = Callable[[int], None]
"""Gets the number of rounds before a whole history is read, which can take minutes."""


_THREADS = 8
_MAX_NAMED = 5
_LATE = Participation("Late", "it arrived after the round closed")
COUNTED_LATER = Participation("Late", "a later round used it")
_ABANDONED = Participation("Unused", "the round was abandoned")
_WAITING = Participation("Waiting", "the round has not ended")


def report_series(
    resource: Resource, *, endpoint: str | None = None, profile: str | None = None
) -> SeriesReport:
    """Summarize each round of a series, which may still be running. Writes nothing.

    Args:
        resource: The path of an AggregationSeries file, or the same document as a mapping.
        endpoint: Overrides the store's URL.
        profile: The AWS profile to use. Defaults to the standard credential lookup.

    Returns:
        The metrics, participation, time and traffic of each round, the best round, and the
        ancestry of the final model.

    Raises:
        ResourceError: The resource or the series' record of discarded rounds is unreadable or
            invalid.
        StoreError: The store is unreachable or denies access.
        UsageError: An argument is invalid.
    """
    runtime = Runtime(profile, endpoint)
    return execute_report(read_series(resource), runtime)


def execute_report(
    series: SeriesSpec, runtime: Runtime, on_listed: OnListed | None = None
) -> SeriesReport:
    """Summarize a series for the SDK or the CLI."""
    with runtime.cluster_hint(any_round(series)):
        return SeriesReader(series, runtime, on_listed).read()


class SeriesReader:
    """Builds the report of a series, holding few manifests at a time, and keeps it current."""

    def __init__(
        self,
        series: SeriesSpec,
        runtime: Runtime,
        on_listed: OnListed | None = None,
        max_updates: int = MAX_UPDATES,
    ) -> None:
        self._on_listed = on_listed
        self._max_updates = max_updates
        first = any_round(series)
        self._series = series
        self._limit = runtime.tuning.max_listed
        self._updates, self._output = buckets = runtime.buckets(first)
        self._pointer_bucket = pointer_bucket(series, first, runtime, *buckets)
        self.expired: tuple[str, ...] = ()
        """The members that needed a new invitation at the time of the last report."""
        self._reset()

    def _reset(self) -> None:
        series = self._series
        self._rounds: dict[int, RoundSummary] = {}
        self._unread_sites: dict[int, str | None] = {}
        """The model's ETag, for each round whose members' values are still to be read."""
        self._with_values: deque[int] = deque()
        """The rounds that hold their members' values, oldest first."""
        self._search = OutlierSearch()
        self._outliers: tuple[Outlier, ...] = ()
        self._newest: int | None = None
        """The last successful round that is not discarded."""
        self._discarded = {number for back in series.restarts.history for number in back.discarded}
        self._abandoned = {number for back in series.restarts.history for number in back.abandoned}
        self._model = series.initial_model
        """The model that the next round starts from, or None if that is unknown."""
        aggregation = any_round(series).aggregation
        self._local_tensors: str | None = None
        self._method: str | None = aggregation.method
        self._parameters: dict[str, Any] = dict(aggregation.parameters)
        if aggregation.custom is not None:
            self._parameters = {"custom": aggregation.custom.to_document()}
        self._warnings: dict[str, str] = {}
        self._members = tuple(member.name for member in series.members or ())
        self._ranker = Ranker(series, self._output, self._pointer_bucket)
        self._evaluations = StoredEvaluations(series, self._pointer_bucket)
        self._ancestry = AncestryReader(series, self._output)
        self._current: int | None = None
        """The first round that had not succeeded or been skipped in the last complete report."""

    @property
    def series(self) -> SeriesSpec:
        """The spec of the last report, with its restarts."""
        return self._series

    def read(self) -> SeriesReport:
        """Read the whole history. Raises StoreError, and ResourceError as ``with_restarts``."""
        self._series = with_restarts(self._series, self._output)
        self._reset()
        for number, manifest in committed(self._series, self._output, self._on_listed):
            if number not in self._abandoned:
                self._add_skipped(before=number)
                self._add(number, "Succeeded", manifest)
        return self._report(since=self._series.first_round)

    def update(self, series: SeriesSpec, pointer: Pointer | None) -> SeriesReport:
        """Read what may have changed, with requests that do not grow with the history.

        ``pointer`` must have been read before the call. Raises as ``read``.
        """
        series = with_restarts(series, self._output)
        if series != self._series or series.restarts != self._series.restarts:
            self._current = None  # until a whole read has succeeded
        self._series = series
        current = self._current
        if current is None or not self._has_manifest(self._newest):
            return self.read()
        # An update can still arrive for a round that has just closed, or that may count late.
        report = self._report(since=current - 1 - self._max_staleness)
        if pointer is not None and self._current == current < pointer.round:
            # The runner has passed a round that left no record. Only a listing finds the next.
            return self.read() if self._has_manifest(pointer.round - 1) else report
        return report

    def pointer(self) -> Pointer | None:
        """Return the pointer, unless it is missing, damaged or forbidden. Raises StoreError."""
        at = self._series.pointer
        bucket = self._pointer_bucket
        if at is None or bucket is None:
            return None
        try:
            return Pointer.from_json(bucket.get(at.key) or b"", at.key)
        except ResourceError, StoreRefused:
            return None

    @property
    def _max_staleness(self) -> int:
        late = self._series.late_updates
        return 0 if late is None else late.max_staleness

    def _has_manifest(self, number: int | None) -> bool:
        if number is None:
            return True
        return self._output.stat(self._series.output_key(number) + MANIFEST_SUFFIX) is not None

    def _report(self, since: int) -> SeriesReport:
        """Add the rounds that follow the known ones, and inspect the objects from ``since`` on."""
        series = self._series
        current = self._add_ended()
        state: Literal["Finished", "Failed", "Unfinished"]
        stop = None
        if current > series.last_round:
            state = "Failed" if self._newest is None or self._ends_in_failure() else "Finished"
        elif (stop := read_stop(series, self._output, self._newest)) is not None:
            state = "Finished"
        else:
            failure = self._failure(current)
            has_failed = failure is not None and not self._is_running(current)
            self._add(current, "Failed" if has_failed else "Open", failure)
            state = "Failed" if has_failed else "Unfinished"
        recent = [summary for summary in self._rounds.values() if summary.round >= since]
        pool = ThreadPoolExecutor(_THREADS, thread_name_prefix="report")
        try:
            self._rounds |= {
                summary.round: summary for summary in pool.map(self._with_stored_objects, recent)
            }
            self._read_sites(pool, current)
            self._read_evaluations(pool)
            ancestry = self._ancestry.read(pool.map, self._newest, self._discarded)
        finally:
            pool.shutdown(cancel_futures=True)
        self._mark_pruned(before=since)
        self._ranker.recheck_models()
        self._ranker.catch_up(self._newest)
        best = self._ranker.tracker.best
        warnings = dict(self._warnings)
        for problem in self._ranker.problems:
            if problem not in warnings.values():
                warnings[problem] = problem
        warnings |= {warning.code: warning.message for warning in self._ranker.warnings()}
        warnings |= self._restart_warnings()
        warnings |= self._fork_warnings(ancestry)
        self.expired = self._read_expired()
        if self.expired:
            warnings["expired"] = expiry_warning(self.expired).message
        model = None if self._newest is None else self._rounds[self._newest].key
        if not series.rounds:
            model = series.initial_model
            state = _scoring_state(self._evaluations.summaries)
        pause = self._pause(current) if state == "Unfinished" else None
        rounds = [self._with_waiting_late_updates(summary) for summary in self._rounds.values()]
        if pause is not None and rounds and rounds[-1].state == "Open":
            rounds[-1] = _without_absences(rounds[-1])
        self._current = current
        return SeriesReport(
            name=series.name,
            state=state,
            bucket=self._output.name,
            first_round=series.first_round,
            last_round=series.last_round,
            rounds=tuple(rounds),
            model=model,
            best_metric=None if series.best is None else series.best.metric,
            best=best,
            warnings=tuple(warnings.values()),
            members=self._members,
            evaluations=self._evaluations.summaries,
            ancestry=ancestry,
            local_tensors=self._local_tensors,
            method=self._method,
            parameters=self._parameters,
            early_finish=None if stop is None else stop.describe(),
            pause=pause,
            sample=None if series.sampling is None else series.sampling.count,
            evaluators=series.evaluators,
            outliers=self._outliers,
        )

    def _ends_in_failure(self) -> bool:
        skipped = (number for number, summary in self._rounds.items() if summary.state == "Skipped")
        return ends_in_failure(latest_failures(self._series, skipped, self._newest), self.pointer)

    def _pause(self, number: int) -> str | None:
        """Say why the open round does not start. One that has started always runs to its end."""
        series = self._series
        if not series.suspend:
            return None
        if series.pointer is not None:
            has_started = self._is_running(number)
        else:
            has_started = read_record(self._output, series.output_key(number)) is not None
        if has_started:
            return None
        return f"{deferred(Defer(number)).message}. Set it to false to continue"

    def _restart_warnings(self) -> dict[str, str]:
        """Warn if the final model is not what ``spec.discardedRounds`` asks for."""
        series = self._series
        warnings = {}
        if pending := sorted(set(series.discarded_rounds) - set(series.restarts.entries)):
            warnings["discard"] = (
                f"spec.discardedRounds lists {abbreviate(pending, _MAX_NAMED)}, but no runner has "
                "gone back yet, so this report still counts those rounds"
            )
        latest = series.restarts.latest
        if latest is not None and self._newest is not None and self._newest < latest.round:
            key = series.output_key(self._newest)
            if self._output.stat(key) is None:
                warnings["remaining"] = f"the series went back to {key}, which no longer exists"
        return warnings

    def _fork_warnings(self, ancestry: Ancestry) -> dict[str, str]:
        """Warn about skipped rounds that succeeded after the series had gone on without them."""
        contained = {ancestor.round for ancestor in ancestry.rounds}
        unknown_before = min(contained) if ancestry.gap else 0
        lacking = [
            number
            for number, summary in self._rounds.items()
            if summary.state == "Succeeded" and not summary.discarded
            if number >= unknown_before and number not in contained
        ]
        if not lacking:
            return {}
        message = (
            f"the newest model lacks some successful rounds ({abbreviate(lacking, _MAX_NAMED)}), "
            "because the series had gone on without them: raise spec.rounds to make up for them"
        )
        return {"fork": message}

    def _read_expired(self) -> tuple[str, ...]:
        """Return the members that a runner has marked as expired."""
        at = self._series.pointer
        if at is None or self._pointer_bucket is None or not self._members:
            return ()
        try:
            marks = read_marks(self._pointer_bucket, at.key)
        except StoreRefused:
            return ()  # an observer may be denied the access prefix, which holds secrets
        return tuple(sorted(name for name in self._members if name in marks))

    def _read_sites(self, pool: ThreadPoolExecutor, current: int) -> None:
        """Add the members' values to the new rounds."""
        unread = self._unread_sites
        found = [summary for summary in pool.map(self._with_sites, unread) if summary.sites]
        for summary in found:
            self._rounds[summary.round] = summary
            self._with_values.append(summary.round)
            self._search.add(summary)
        while self._with_values and self._omits_values(self._with_values[0]):
            oldest = self._with_values.popleft()
            self._rounds[oldest] = replace(self._rounds[oldest], sites={})
        if found or current != self._current:
            self._outliers = self._search.outliers(list(self._rounds.values()))
        # The record is written at the same time as the manifest, so it can appear just after it.
        newest = current - 1
        is_awaited = newest in unread and not self._rounds[newest].sites
        self._unread_sites = {newest: unread[newest]} if is_awaited else {}

    def _omits_values(self, number: int) -> bool:
        """Check whether a round is too old for its members' values to be held, and warn if so."""
        later_rounds = self._series.first_round + len(self._rounds) - 1 - number
        if later_rounds * len(self._rounds[number].members) <= self._max_updates:
            return False
        self._warnings["old sites"] = (
            f"the members' own metrics cover only the newest {self._max_updates:,} updates"
        )
        return True

    def _with_sites(self, number: int) -> RoundSummary:
        summary = self._rounds[number]
        if self._omits_values(number):
            return summary
        etag = self._unread_sites[number]
        try:
            sites = read_site_values(self._series, self._output, number, etag, summary.metrics)
        except (StoreRefused, DocumentError) as error:
            self._warnings["sites"] = f"cannot read the members' metrics of round {number}: {error}"
            return summary
        return replace(summary, sites=sites)

    def _read_evaluations(self, pool: ThreadPoolExecutor) -> None:
        try:
            self._evaluations.read(pool.map)
            self._warnings.pop("evaluations", None)
        except (StoreRefused, TooManyObjects) as error:
            self._warnings["evaluations"] = f"evaluations may be missing: {error}"

    def _add_ended(self) -> int:
        """Add the next rounds that the series has passed, and return the number after them."""
        series = self._series
        outcomes = RoundOutcomes(self._series, self._output)
        latest = series.restarts.latest
        restart_round = series.first_round if latest is None else latest.round
        if self._rounds and self._rounds[last := max(self._rounds)].state in ("Open", "Failed"):
            del self._rounds[last]
        for number in range(series.first_round + len(self._rounds), series.last_round + 1):
            if number in self._abandoned:
                self._add_skipped(before=number + 1)
            elif manifest := committed_manifest(self._output, series.output_key(number)):
                self._add(number, "Succeeded", manifest)
            elif number < restart_round or outcomes.is_skipped(number, self._newest, self.pointer):
                self._add_skipped(before=number + 1)
            else:
                return number
        return series.last_round + 1

    def _failure(self, number: int) -> Manifest | None:
        """Read a round's latest failure. A manifest that appeared since the scan is ignored."""
        ended = ended_manifest(self._output, self._series.output_key(number))
        return ended if ended is not None and ended.outcome == "Failed" else None

    def _is_running(self, number: int) -> bool:
        """Return whether the pointer shows that a round is running, perhaps after a failure."""
        pointer = self.pointer()
        return pointer is not None and pointer.round == number and not pointer.has_ended

    def _add_skipped(self, before: int) -> None:
        """Add the rounds before a round that have no manifest, or one that came too late."""
        for number in range(self._series.first_round + len(self._rounds), before):
            failure = self._failure(number)
            if number in self._abandoned:
                self._add(number, "Abandoned", failure)
            else:
                self._add(number, "Missing" if failure is None else "Skipped", failure)

    def _add(self, number: int, state: RoundState, manifest: Manifest | None) -> None:
        key = self._series.output_key(number)
        summary = RoundSummary(number, state, key, discarded=number in self._discarded)
        self._follow_restart(number)
        self._warnings.pop(summary.key, None)
        if state != "Succeeded" and (damage := manifest_damage(self._output, summary.key)):
            self._warnings[summary.key] = str(damage)
        if manifest is not None and state != "Succeeded":
            message = f"{manifest.reason}: {manifest.message}"
            summary = replace(summary, message=message, reason=manifest.reason or "")
        if state == "Open":
            awaited = dict.fromkeys(self._open_members(number), ABSENT)
            summary = replace(summary, members=tuple(awaited), clients=awaited)
            summary = replace(summary, secure=self._open_phase(number))
        elif manifest is not None:
            previous = self._rounds.get(number - 1)
            attempts = stored_attempts(manifest)
            ended = manifest.ended_at or None
            secure = manifest.secure
            started = min(
                (attempt.started for attempt in attempts if attempt.started > 0), default=None
            )
            prefix = self._series.updates_location(number)[1]
            clients = client_outcomes(manifest, prefix)
            warnings = manifest.warnings
            warned = manifest.warned
            # Each manifest has its own copies of the names, which would take most of the memory.
            summary = replace(
                summary,
                metrics=manifest.metric_means,
                coverage=manifest.partial_coverage,
                members=tuple(map(intern, manifest.members)),
                member_coverage=member_coverage(manifest),
                started_from=manifest.base.key if manifest.base else self._model,
                clients={intern(name): outcome for name, outcome in clients.items()},
                warnings={code: intern(message) for code, message in warnings},
                warned={code: list(map(intern, names)) for code, names in warned.items()},
                noise_multiplier=manifest.noise_multiplier,
                ended=ended,
                seconds=_elapsed(previous.ended if previous else None, ended),
                aggregation_seconds=_elapsed(started, ended),
                bytes_read=sum(attempt.bytes_read for attempt in attempts),
                bytes_written=sum(attempt.bytes_written for attempt in attempts),
                bytes_per_client=recorded_bytes(manifest.document),
                secure=secure
                and SecureSummary(secure.fingerprint, secure.threshold, secure.absent),
            )
        self._rounds[number] = summary
        if state in ("Succeeded", "Missing"):
            self._model = summary.key if state == "Succeeded" else None
        if state == "Succeeded" and manifest is not None:
            if not summary.discarded:
                self._newest = number
                self._local_tensors = describe_local_tensors(manifest)
                self._method = manifest.method
                self._parameters = manifest.parameters
                self._ranker.add(number, manifest)
            if manifest.members and manifest.secure is None and manifest.noise_multiplier is None:
                self._unread_sites[number] = manifest.output.etag
            self._evaluations.add(number, manifest.output.etag)
            self._ancestry.add(number, manifest, summary.started_from)
            self._add_late_updates(number, manifest)

    def _follow_restart(self, number: int) -> None:
        """Return to the remaining model if the series restarted at this round."""
        series = self._series
        restart = series.restarts.before(number)
        if restart is None or restart.round != number or number == series.first_round:
            return
        if restart.model_round is None:
            self._model = series.initial_model
        else:
            self._model = series.output_key(restart.model_round)

    def _open_members(self, number: int) -> tuple[str, ...]:
        """Return the members that a round waits for, or will once it has opened."""
        series = self._series
        names = series.trainer_names
        if not names:
            return names
        # The round keeps its sample even if sampling has been turned off since.
        record = read_record(self._output, series.output_key(number))
        sample = None if record is None else record.sample
        if record is None and series.sampling is not None:
            sample = list(series.sampling.draw(names, number))
        return tuple(name for name in names if sample is None or name in sample)

    def _open_phase(self, number: int) -> SecureSummary | None:
        """Find how far the protocol of a secure round has come."""
        if (roster := self._series.roster) is None:
            return None
        # A round keeps the roster that it started with, whatever the file says by now.
        if (pointer := self.pointer()) is not None and pointer.round == number:
            roster = pointer.roster or roster
        try:
            phase, names = progress(self._updates, self._series.updates_location(number)[1], roster)
        except StoreRefused, TooManyObjects:
            # The listing of its updates adds the warning.
            phase = None
            names = ()
        awaited = [name for name in names if name in self._members]
        return SecureSummary(
            roster.fingerprint, roster.threshold, {}, phase and str(phase), awaited
        )

    def _add_late_updates(self, number: int, manifest: Manifest) -> None:
        """Record each late update in the round that used it, and in the one that it missed."""
        late = {
            contribution.member: LateUpdate(
                contribution.origin, contribution.staleness, contribution.discount
            )
            for contribution in manifest.contributions
            if contribution.origin != number
        }
        self._rounds[number] = replace(self._rounds[number], late_updates=late)
        for member, late_update in late.items():
            if (missed := self._rounds.get(late_update.origin)) and member in missed.members:
                clients = {**missed.clients, member: COUNTED_LATER}
                self._rounds[late_update.origin] = replace(missed, clients=clients)

    def _with_waiting_late_updates(self, summary: RoundSummary) -> RoundSummary:
        """Count an update as delivered to the open round if that round may still use it."""
        if summary.state != "Open":
            return summary
        waiting: dict[str, Participation] = {}
        for number in self._series.earlier_rounds(summary.round):
            for name, outcome in (
                self._rounds[number].clients.items() if number in self._rounds else ()
            ):
                if outcome == _LATE or outcome.status in ("Unused", "Surplus"):
                    waiting[name] = Participation("Waiting", f"it was trained for round {number}")
                elif outcome != ABSENT:
                    waiting.pop(name, None)
        clients = summary.clients.items()
        return replace(
            summary,
            clients={
                client: waiting.get(client, known_outcome)
                if known_outcome == ABSENT
                else known_outcome
                for client, known_outcome in clients
            },
        )

    def _mark_pruned(self, before: int) -> None:
        """Follow retention, which prunes the oldest rounds first."""
        for summary in list(self._rounds.values()):
            if summary.files == "Kept" and summary.round < before:
                if not is_commit_pruned(self._output, summary.key, summary.ended):
                    return
                self._rounds[summary.round] = replace(summary, files="Pruned")

    def _with_stored_objects(self, summary: RoundSummary) -> RoundSummary:
        """Add what no manifest records: later deletions, and late or waiting updates, and notices."""
        if summary.state == "Missing":
            return summary
        if summary.state == "Succeeded":
            if is_commit_pruned(self._output, summary.key, summary.ended):
                summary = replace(summary, files="Pruned")
                if ABSENT not in summary.clients.values():  # only their status notices are kept
                    return summary
            else:
                exists = self._output.stat(summary.key) is not None
                summary = replace(summary, files="Kept" if exists else "Deleted")
        prefix = self._series.updates_location(summary.round)[1]
        try:
            listing = {info.key: info for info in self._updates.list(prefix, self._limit)}
        except (StoreRefused, TooManyObjects) as error:
            self._warnings["listing"] = f"late and waiting updates may be missing: {error}"
            return summary
        outcome = _WAITING if summary.state == "Open" else _LATE
        members = set(summary.members)
        if summary.state == "Abandoned":
            outcome = _ABANDONED
            members.update(self._members)
        clients = dict(summary.clients)
        for key, info in listing.items():
            if is_candidate(key) and key != summary.key:
                name = client_of(key, prefix, members)
                if clients.get(name, ABSENT) == ABSENT:
                    clients[name] = SITTING_OUT if info.size == NOTICE_BYTES else outcome
        absent = [name for name in summary.members if clients[name] == ABSENT]
        notices = find_notices(absent, prefix, listing)
        return replace(summary, clients=clients, status_notices=notices)


def _scoring_state(
    evaluations: tuple[EvaluationSummary, ...],
) -> Literal["Finished", "Failed", "Unfinished"]:
    """Return the state of a series without rounds, whose only result is its model's scores."""
    if not evaluations:
        return "Unfinished"
    model = evaluations[0]
    has_scores = bool(model.metrics or model.not_finite)
    return "Finished" if has_scores or model.frozen_at is None else "Failed"


def _without_absences(summary: RoundSummary) -> RoundSummary:
    """A round that has not started has asked nobody for an update."""
    clients = {name: outcome for name, outcome in summary.clients.items() if outcome != ABSENT}
    return replace(summary, members=(), clients=clients)


def _elapsed(start: float | None, end: float | None) -> float | None:
    return None if start is None or end is None or end < start else round(end - start, 3)
