"""The store operations of a running series, shared by the operator and the SDK.

A runner reads the pointer, refreshes the progress, and asks ``next_action`` what to do. It then
starts the round, publishes its state and applies retention through the session. Only running a
round, and waiting and retrying, differ between the runners.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.restarts import Restarts
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, ResourceError, StoreError, StoreRefused
from gradsharding.reason import Reason
from gradsharding.rounds.results import committed_manifest
from gradsharding.rounds.state.rejections import RoundRejections
from gradsharding.series.going_back.discards import Discards
from gradsharding.series.going_back.obsolete_updates import ObsoleteUpdates
from gradsharding.series.maintenance import Maintenance, SeriesSummary
from gradsharding.series.outcomes import RoundOutcomes
from gradsharding.series.patience import decide_stop
from gradsharding.series.pinned_model import check_model_digest, unpinned_warnings
from gradsharding.series.pointer_writer import PointerWriter, model_after
from gradsharding.series.progress import EarlyStop, SeriesProgress
from gradsharding.series.quorum import describe_shortage
from gradsharding.series.ranking import Ranker
from gradsharding.series.restart_record import read_restarts
from gradsharding.series.starts import ignored_model_warnings, initial_model_warnings, start_round
from gradsharding.store import Bucket

if TYPE_CHECKING:
    from gradsharding.series.access import MemberServices

_log = logging.getLogger(__name__)


class SeriesBlocked(ResourceError):
    """An error that the user can fix, after which the series resumes."""

    def __init__(self, message: str, reason: Reason = Reason.INVALID_SPEC) -> None:
        # Unpickling passes only the message, and restores the reason afterwards.
        super().__init__(message)
        self.reason = reason


class SeriesSession:
    """One version of a series' spec and its open buckets. ``pointer`` is None if it has no pointer.

    Methods block, and may raise StoreError and SeriesBlocked. All state is derived from the store,
    so a new session continues where any other one stopped.
    """

    def __init__(
        self,
        series: SeriesSpec,
        updates: Bucket,
        output: Bucket,
        pointer: Bucket | None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.series = series
        """The spec, with the restarts that the last ``refresh`` found."""
        self.output = output
        self.pointer = PointerWriter(series, output, pointer)
        self.summary: SeriesSummary | None = None
        """The result of the last ``maintain``."""
        self.rejections: RoundRejections | None = None
        """Set by the runner, from any thread. ``renew_access`` passes them on to the members."""
        self._updates = updates
        self._lock = threading.RLock()
        self._has_new_range = False
        self._has_new_discards = False
        self._has_read_restarts = False
        self._discards = Discards(output)
        self._obsolete = ObsoleteUpdates(updates, clock)
        self._progress: SeriesProgress | None = None
        """Does not reflect ``_stop``, so that it can advance again once that is lifted."""
        self._stop: EarlyStop | None = None
        self._outcomes = RoundOutcomes(series, output)
        self._ranker = Ranker(series, output, pointer)
        self._maintenance = Maintenance(series, updates, output, pointer, self._ranker)
        self._initial_model: tuple[int | None, tuple[ModelWarning, ...]] = (None, ())
        """The last successful round when the initial model was checked, and the warnings."""
        self._ignored_model: tuple[ModelWarning, ...] | None = None
        """The warning about the rounds that this session found, or None until it has looked."""
        self._pointer_bucket = pointer
        self._clock = clock
        self._access: MemberServices | None = None
        self._shortage: str | None = None
        """The last result of ``shortage``, which is logged only when it changes."""
        self._open_access()

    @property
    def progress(self) -> SeriesProgress:
        """The result of the last ``refresh``."""
        assert self._progress is not None
        if self._stop is None:
            return self._progress
        return replace(self._progress, current=None, stop=self._stop)

    @property
    def has_new_discards(self) -> bool:
        """Whether ``discardedRounds`` has changed, so that ``refresh`` may drop the running round."""
        return self._has_new_discards

    def check_discards(self, series: SeriesSpec) -> None:
        """Raise ResourceError if ``refresh`` would ignore an entry of a spec's ``discardedRounds``."""
        self._discards.check(series)

    def update(self, series: SeriesSpec) -> None:
        """Adopt a spec that differs only in what may change while a round runs. No requests.

        Call it before the ``publish`` that follows a commit, so that a member that was removed gets
        no URL for the new model. A change of ``rounds`` or ``discardedRounds`` takes effect at the
        next ``refresh``.
        """
        with self._lock:
            if series == self.series:
                return
            self._has_new_range |= series.rounds != self.series.rounds
            self._has_new_discards |= series.discarded_rounds != self.series.discarded_rounds
            self._adopt(replace(series, restarts=self.series.restarts))

    def _adopt(self, series: SeriesSpec) -> None:
        self.series = self.pointer.series = series
        self._outcomes = RoundOutcomes(series, self.output)
        self._maintenance = Maintenance(
            series, self._updates, self.output, self._pointer_bucket, self._ranker
        )
        if self._access is None:
            self._open_access()
        else:
            self._access.update(series)

    def _adopt_restarts(self, restarts: Restarts) -> bool:
        """Forget what was derived from other restarts, and return whether these are new."""
        if restarts == self.series.restarts:
            return False
        series = replace(self.series, restarts=restarts)
        self._ranker = Ranker(series, self.output, self._pointer_bucket)
        self._ignored_model = None
        self._has_new_range = True
        self._adopt(series)
        return True

    def renew_access(self) -> float:
        """Serve invitations, revoke removed members, renew URLs and freeze evaluations, if due.

        Returns the seconds until the next call is due, which are infinite without members. An
        earlier call makes no request, unless the spec or ``rejections`` have changed. It needs no
        ``refresh``, and may run in another thread than the other methods.
        """
        with self._lock, _blocked_as(Reason.POINTER_TAKEN):
            if self._access is None:
                return math.inf
            if not self._has_read_restarts:  # they decide which patches and updates count
                with suppress(SeriesBlocked, StoreRefused):  # ``refresh`` reports it
                    self._read_restarts()
            self._access.pass_on(self.rejections)
            delay = self._access.renew()
            self._list_obsolete_updates()
            return delay

    def _list_obsolete_updates(self) -> None:
        """Add to the pointer the updates for rounds before a restart that have arrived since."""
        stored = self.pointer.stored
        if stored is not None and stored.state is SeriesState.COLLECTING:
            self.pointer.obsolete = self._obsolete.etags(self.series, stored.round)
            self.pointer.write_obsolete()

    @property
    def awaited_evaluations(self) -> tuple[str, ...] | None:
        """The members whose evaluations are outstanding, or None once all are frozen.

        ``renew_access`` keeps it current. Publish again afterwards, for the best model.
        """
        with self._lock:
            return None if self._access is None else self._access.awaited_evaluations

    @property
    def expired_members(self) -> tuple[str, ...]:
        """The members that need a new invitation. ``renew_access`` keeps it current."""
        with self._lock:
            return () if self._access is None else self._access.expired.names

    def shortage(self, number: int, spec: RoundSpec) -> str | None:
        """Explain why a round must wait for expired members, or return None. No requests.

        ``spec`` comes from ``start_round``. Call ``renew_access`` first, and while waiting.
        """
        if self._access is None:
            return None
        with self._lock:
            locked_out = self._access.expired.locked_out_of(number)
            shortage = describe_shortage(self.series, number, spec, locked_out)
            if shortage is not None and shortage != self._shortage:
                _log.info("series %s: %s", self.series.name, shortage)
            self._shortage = shortage
            return shortage

    def _open_access(self) -> None:
        """Start serving access documents, if the series has members and a pointer."""
        if self.series.members is None or self._pointer_bucket is None:
            return
        from gradsharding.series.access import MemberServices  # loads the client library

        self._access = MemberServices(
            self.series, self._updates, self.output, self._pointer_bucket, self._clock
        )
        self.pointer.around_write = self._write_pointer

    def _write_pointer(self, stored: Pointer | None, new: Pointer, put: Callable[[], bool]) -> bool:
        assert self._access is not None
        with self._lock:
            return self._access.write_pointer(stored, new, put)

    def read_pointer(self) -> bool:
        """Check that the pointer is this series' own; return whether another process changed it."""
        known = self.pointer.stored
        with self._lock, _blocked_as(Reason.POINTER_TAKEN):
            is_changed = self.pointer.read() != known
            if is_changed:
                self._has_read_restarts = False  # that process may have gone back
            return is_changed

    def refresh(self, running: Collection[str] = ()) -> SeriesProgress:
        """Advance past the rounds that have ended, and go back or finish early if the spec says so.

        ``running`` names the rounds being run.
        """
        with self._lock, _blocked_as(Reason.OUTPUT_EXISTS):
            was_read = self._has_read_restarts
            if not was_read:
                self._read_restarts()
            known = None if self._has_new_range else self._progress
            progress = self._outcomes.progress(known, running)
            has_moved = known is None or known.current != progress.current
            # Another process may have gone back during the round, whose model then does not count.
            if has_moved and was_read and self._read_restarts():
                progress = self._outcomes.progress(None, running)
            if has_moved or self._has_new_discards or self._discards.awaits(self.series, progress):
                while self._adopt_restarts(self._discards.apply(self.series, progress)):
                    progress = self._outcomes.progress(None, running)
            missing = self._discards.missing_model(self.series, progress)
            self._progress = replace(progress, missing_model=missing)
            self._has_new_range = False
            self._has_new_discards = False
            self._stop = decide_stop(
                self.series, self.output, self._progress, self._count_unimproved
            )
            return self.progress

    def _count_unimproved(self) -> int:
        if self._access is not None:  # else the count would depend on when they were last polled
            self._access.freeze_evaluations()
        self._ranker.catch_up(self.progress.last_successful_round)
        # A record that cannot be read may hold an improvement.
        return 0 if self._ranker.problems else self._ranker.tracker.unimproved

    def _read_restarts(self) -> bool:
        """Adopt the stored restarts, and return whether they have changed."""
        with _blocked_as(Reason.OUTPUT_EXISTS):
            is_changed = self._adopt_restarts(read_restarts(self.series, self.output))
        self._has_read_restarts = True
        return is_changed

    def reset_if_manifest_deleted(self) -> None:
        """Forget the progress if the manifest of its last successful round was deleted."""
        last = None if self._progress is None else self._progress.last_successful_round
        if last is not None and not committed_manifest(self.output, self.series.output_key(last)):
            self._progress = None

    def start_round(self, *, resume: bool) -> RoundSpec:
        """Check that the current round can start, record it, and return its spec.

        With ``resume``, a round that was planned outside a cluster keeps its spec.
        """
        with _blocked_as(Reason.MODEL_MISSING):
            model = model_after(self.series, self.output, self.progress.last_successful_round)
        if self._access is not None and model is not None:
            with self._lock, _blocked_as(Reason.INVALID_SPEC):
                self._access.check_size(model.bytes)
        assert self.progress.current is not None
        with _blocked_as(Reason.INVALID_SPEC):
            check_model_digest(self.series, self.output, self.progress.current, model)
        with _blocked_as(Reason.OUTPUT_EXISTS):
            spec = start_round(self.series, self.output, self.progress, resume=resume)
        self._maintenance.claim_prefix(self.progress)
        return replace(spec, best_metric=self.series.best_metric)

    def publish(
        self,
        state: SeriesState,
        number: int,
        deadline: float | None = None,
        attempt: object = None,
        collecting: RoundSpec | None = None,
    ) -> bool:
        """Write the pointer, unless another process has changed it; see ``PointerWriter.write``."""
        with self._lock, _blocked_as(Reason.MODEL_MISSING):
            is_open = state in (SeriesState.COLLECTING, SeriesState.AGGREGATING)
            if is_open and number in self.progress.dropped:
                return self.publish_best()  # it was abandoned while its runner was reporting on it
            if state is SeriesState.COLLECTING:
                self.pointer.obsolete = self._obsolete.etags(self.series, number)
            before = self.progress.last_successful_round
            self._rank_for_pointer()
            return self.pointer.write(state, number, before, deadline, attempt, collecting)

    def publish_best(self) -> bool:
        """Update the pointer's best model, for a series that starts no round.

        If the series has gone back, this also closes the pointer's round and names the remaining
        model, so that no site trains or downloads a discarded one meanwhile.
        """
        with self._lock:
            self._rank_for_pointer()
            stored = self.pointer.stored
            restart = self.series.restarts.latest
            has_model = self.progress.missing_model is None
            if stored and restart and stored.round < restart.round and has_model:
                is_finished = stored.state is SeriesState.FINISHED
                state = SeriesState.FINISHED if is_finished else SeriesState.AGGREGATING
                with _blocked_as(Reason.MODEL_MISSING):
                    return self.pointer.write(
                        state, stored.round, self.progress.last_successful_round
                    )
            return self.pointer.write_best()

    def _rank_for_pointer(self) -> None:
        if self._access is not None:  # only members are offered the best model
            self._ranker.catch_up(self.progress.last_successful_round)
            self.pointer.best_round = self._ranker.best_round

    def final_state(self) -> tuple[SeriesState, int]:
        """Return the state and round to publish once ``next_action`` is Fail or Finish."""
        if self.progress.current is not None:
            return SeriesState.FAILED, self.progress.current
        state = SeriesState.FINISHED if self.progress.succeeded else SeriesState.FAILED
        return state, self.series.last_round if self._stop is None else self._stop.round

    def maintain(self) -> SeriesSummary:
        """Apply retention, and update the metrics and best round. Errors become warnings."""
        if self._has_new_discards:  # retention must not delete the model that is about to remain
            return self.summary or SeriesSummary()
        offered = self.pointer.stored and self.pointer.stored.best
        summary = self._maintenance.after(self.progress, offered.key if offered else None)
        last = self.progress.last_successful_round
        try:
            if self._ignored_model is None:
                self._ignored_model = ignored_model_warnings(self.series, self.output, last)
            if last != self._initial_model[0]:
                self._initial_model = last, initial_model_warnings(self.series, self.output, last)
        except StoreError as error:  # retried by the next call
            _log.debug("series %s: cannot check the initial model: %s", self.series.name, error)
        access = () if self._access is None else self._access.warnings()
        own = self._initial_model[1] + (self._ignored_model or ())
        own += self._discards.maintain(self.series, self.progress)
        own += access + unpinned_warnings(self.series)
        self.summary = replace(summary, warnings=summary.warnings + own)
        return self.summary


@contextmanager
def _blocked_as(reason: Reason) -> Iterator[None]:
    try:
        yield
    except SeriesBlocked:
        raise
    except ResourceError as error:
        raise SeriesBlocked(str(error), reason) from None
