"""Take one step of a series: observe the store, decide, and write the pointer.

A runner supplies the spec and the rounds that it knows, shows the resulting position, and then
carries out the command. It steps again after the delay, or as soon as the spec or a round changes.
In between it calls ``poll``, which serves the members and finds out cheaply whether a step is due.
A runner may stop at any request, and several may run at once. The invariants are:

- The pointer is read before everything else, and written at most once, on the condition that it is
  unchanged. If another process has written it, the step ends, since the rounds may be stale too.
- A step that opens a round makes its next reads in one batch, because every site waits for it.
  Rereads that detect a rival still reach the store: see ``series/read_ahead/snapshot.py``.
- An edit is adopted and access is renewed before the progress is determined. A removed member
  therefore gets no URL for a new model, and a blocked series still revokes.
- A round is stopped for good only after the store has recorded that it is abandoned.
- Retention runs after the pointer is written and the spec's discards are applied. If the store is
  too full for that, it goes by the stored pointer.
- The pointer says Collecting only while its round can use an update. A round that waits for expired
  members is published without a deadline, and is not run yet.
- A sampled round that misses its quorum waits while it has a reserve. Its record gains the next
  names before it is deleted, so no runner ever finds a failure that it could skip.
- No skipped round runs again while a later one is open: see ``series/skipped_rounds.py``.
- The pointer returns to an earlier round only because of this runner's own start or edit. A runner
  that another one has overtaken leaves it alone, except to close a round whose runner has died.
"""

import math
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from gradsharding._coordinator.rounds.results import has_closed, is_planned
from gradsharding._coordinator.rounds.state.deadline import CollectionTime, read_collection_time
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.rejections import RoundRejections
from gradsharding._coordinator.series.actions import (
    Abandon,
    Action,
    CreateRound,
    Defer,
    Fail,
    Finish,
    OwnedRound,
    Reconnect,
    Resize,
    RetryRound,
    Wait,
    attempt_to_record,
    must_lower_quorum,
    next_action,
)
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.records import read_record
from gradsharding._coordinator.series.samples import can_grow, needs_more_members, widen
from gradsharding._coordinator.series.session import PointerChanged, SeriesBlocked, SeriesSession
from gradsharding._coordinator.series.stepping import position as positions
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec, cli_uid
from gradsharding.errors import ResourceError, StoreError, StoreNotWritable
from gradsharding.errors.reason import Reason

Rounds = Mapping[int, OwnedRound]

RUNNING_SECONDS = 600.0
IDLE_SECONDS = 1800.0
"""Resync intervals for a running and an idle series."""

POINTER_SECONDS = 60.0
"""The time between checks whether someone else has changed the pointer or its model."""

RETRY_SECONDS = 30.0
"""The time between steps while the series waits for something that no poll would notice."""

_MISSING_MODEL_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class StartRound:
    """Run ``round`` with ``spec``. It waits for replacements of the ``unusable`` ETags.

    Only a round that ``is_repeated`` may discard a stored failure. Any other failure is newer than
    the step, so another runner may have skipped the round.
    """

    round: OwnedRound
    spec: RoundSpec
    unusable: tuple[str, ...] = ()
    is_repeated: bool = False


@dataclass(frozen=True, slots=True)
class DeleteRound:
    """Stop the round if it runs, and forget it."""

    round: OwnedRound


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of a step.

    Attributes:
        position: Where the series stands, or None if there is nothing new to show.
        delay: The seconds until the next step, which are infinite once the series has succeeded.
        command: The work for the runner, after it has recorded the position's attempt.
        poll: The seconds until ``SeriesStepper.poll`` is due.
        is_housekeeping: Whether the next step is due only to work through the history, so that
            any other work may go first.
    """

    position: SeriesPosition | None
    delay: float
    command: StartRound | DeleteRound | None = None
    poll: float = math.inf
    is_housekeeping: bool = False


_AGAIN = Decision(None, 0.0)


class SeriesStepper:
    """Advances the series of a session.

    Args:
        session: The series, its buckets and the clock.
        in_process: Whether rounds run in this process, where their UIDs follow from their specs.
            Such a round can be resumed, and is announced by the step that starts it.
    """

    def __init__(self, session: SeriesSession, *, in_process: bool) -> None:
        self.session = session
        self._in_process = in_process
        self._members: object = None
        """The snapshot of the members on which the last step based its decision."""
        self._pointer_due = math.inf
        self._lock = threading.Lock()
        """Makes every call wait for the thread of a cancelled one."""

    def step(self, spec: SeriesSpec, rounds: Rounds, recorded: tuple[int, int]) -> Decision:
        """Take one step. Raises StoreError and SeriesBlocked, after which it is safe to retry.

        ``recorded`` is the number and attempt of the last position that had a number.
        """
        with self._lock:
            self.session.check_clock()
            try:
                self.session.update(spec)
                if self.session.read_pointer():
                    return _AGAIN
                with self.session.reading_ahead(rounds):
                    return self._step(rounds, recorded)
            except PointerChanged:
                return _AGAIN
            except StoreNotWritable:
                with suppress(StoreError, ResourceError):  # retried by the next step
                    self.session.free_space()
                raise
            except SeriesBlocked as error:
                if error.reason is Reason.MODEL_MISSING:
                    with suppress(StoreError):  # retried by the next step
                        self.session.reset_if_manifest_deleted()
                elif error.reason is Reason.INVALID_SPEC:
                    with suppress(StoreError, PointerChanged):  # retried by the next step
                        self.session.close_if_collected(rounds)
                raise

    def poll(self, rejections: RoundRejections | None = None) -> float | None:
        """Serve the members. Returns the seconds until the next poll, or None if a step is due.

        An early call makes no request, unless the collecting round's ``rejections`` have changed.
        Raises StoreError and SeriesBlocked, after which a step is due too.
        """
        with self._lock:
            session = self.session
            if session.check_clock():
                return None
            renewal = session.renew_access(rejections)
            if session.members_snapshot() != self._members:
                return None
            now = session.monotonic()
            if now >= self._pointer_due:
                self._pointer_due = now + POINTER_SECONDS
                if session.is_pointer_outdated():
                    return None
            return min(renewal, self._pointer_due - now)

    def serve_finished(self, spec: SeriesSpec) -> Decision:
        """Only renew the members' access, in place of a step. No deleted model is recomputed."""
        with self._lock:
            self.session.check_clock()
            self.session.update(spec)
            renewal = self.session.serve_members()
            self._members = self.session.members_snapshot()
            self._pointer_due = math.inf
            return Decision(None, IDLE_SECONDS, poll=renewal)

    def leave(self) -> None:
        """Tell the sites that the series was deleted."""
        with self._lock:
            self.session.mark_deleted()

    def _step(self, rounds: Rounds, recorded: tuple[int, int]) -> Decision:
        session = self.session
        progress = session.observe([number for number in rounds if rounds[number].end is None])
        self._members = session.members_snapshot()
        self._pointer_due = session.monotonic() + POINTER_SECONDS
        action = next_action(session.series, progress, rounds, recorded)
        decision = self._take(action, rounds)
        rejections = action.running.rejections if isinstance(action, Wait) else None
        # A renewal that fails must not keep an announced round from starting.
        is_starting = isinstance(decision.command, StartRound)
        renewal = 0.0 if is_starting else session.renew_access(rejections)
        position = decision.position
        if position is not None:
            assert position.number is not None
            _, tries = attempt_to_record(position.number, position.tries, recorded)
            position = replace(
                position,
                tries=tries,
                progress=progress,
                restart=session.series.restarts.latest,
                standing=session.standing,
                expired=session.expired_members,
            )
        delay = decision.delay
        if session.needs_upkeep and math.isfinite(delay):
            delay = min(delay, RETRY_SECONDS)
        if session.has_housekeeping and delay > 0:
            delay = 0.0
            decision = replace(decision, is_housekeeping=True)
        has_news = session.members_snapshot() != self._members
        poll = 0.0 if has_news else min(renewal, POINTER_SECONDS)
        return replace(decision, position=position, delay=delay, poll=poll)

    def _take(self, action: Action, rounds: Rounds) -> Decision:
        session = self.session
        match action:
            case CreateRound(number) if self._is_overtaken(number, rounds):
                return Decision(positions.overtaken(number), RETRY_SECONDS)
            case CreateRound():
                return self._start(action, rounds)
            case RetryRound(failed):
                return Decision(positions.retrying(action), 0.0, DeleteRound(failed))
            case Wait(running):
                return self._wait(running, rounds)
            case Abandon(running):
                self._close_past_round(rounds)
                position = positions.abandoning(running)
                return Decision(position, RETRY_SECONDS, DeleteRound(running))
            case Reconnect(running):
                # The pointer stays open, or the sites of a secure round would drop out of it.
                position = positions.reconnecting(running)
                return Decision(position, RETRY_SECONDS, DeleteRound(running))
            case Resize(running):
                return Decision(positions.resizing(running), RETRY_SECONDS, DeleteRound(running))
            case Defer():
                return self._defer(action, rounds)
            case Fail(failed):
                return self._end(positions.stopped(failed), rounds)
            case Finish():
                final = positions.finished(session.series, session.progress, session.pointer.stored)
                return self._end(final, rounds)

    def _start(self, due: CreateRound, rounds: Rounds) -> Decision:
        session = self.session
        series = session.series
        number = due.number
        is_listed = number in series.discarded_rounds and number not in series.restarts.entries
        awaits_record = is_listed and read_record(session.view, series.output_key(number)) is None
        try:
            spec = session.start_round(resume=self._in_process, tries=due.tries)
        except SeriesBlocked:
            self._close_past_round(rounds)
            raise
        if awaits_record:
            return _AGAIN  # it has a record now, so the next step abandons it before sites train
        keys = Keys(spec.output.key, cli_uid(spec))
        was_closed = self._in_process and has_closed(session.view, keys)
        is_collecting = not (was_closed and is_planned(session.view, keys))
        if is_collecting and session.shortage(number, spec) is not None:
            return self._await_members(due, spec)
        round_ = OwnedRound(
            number, cli_uid(spec), due.tries, None, spec, is_collecting, opened=session.clock()
        )
        if not self._in_process:
            self._close_past_round(rounds)  # the cluster may refuse to create the next one
            return Decision(None, 0.0, StartRound(round_, spec))
        decision = self._announce(round_)
        is_repeated = was_closed and is_collecting
        start = StartRound(round_, spec, session.awaited_replacements(), is_repeated)
        return replace(decision, command=start)

    def _await_members(self, due: CreateRound, spec: RoundSpec) -> Decision:
        """Let sites deliver to a round that is not started yet, so that its deadline does not run."""
        session = self.session
        session.publish(Announcement(SeriesState.COLLECTING, due.number, None, due.tries, spec))
        session.maintain()
        session.renew_access()
        shortage = session.shortage(due.number, spec)
        if shortage is None:  # publishing has found updates for the round
            return _AGAIN
        position = SeriesPosition(
            Reason.MEMBERS_EXPIRED, shortage, number=due.number, tries=due.tries, event="Warning"
        )
        return Decision(position, RETRY_SECONDS)

    def _wait(self, running: OwnedRound, rounds: Rounds) -> Decision:
        session = self.session
        progress = session.progress
        number = running.number
        is_overtaken = number == progress.current and self._is_overtaken(number, rounds)
        if is_overtaken or number in progress.skipped:
            return Decision(None, RETRY_SECONDS, DeleteRound(running))
        if running.blocked_by is Reason.MEMBERS_SILENT and progress.current is None:
            # An edit has ended the series before this round, which might never end by itself.
            return Decision(None, RETRY_SECONDS, DeleteRound(running))
        if running.spec is not None and session.can_correct_noise(running.spec):
            # It starts again with the new noise, which the next round could no longer lower.
            return Decision(None, RETRY_SECONDS, DeleteRound(running))
        if self._must_lower_quorum(running):
            return Decision(positions.lowering_quorum(running), RETRY_SECONDS, DeleteRound(running))
        if self._awaits_sample(running) and not has_closed(session.view, self._keys(running)):
            return self._widen(running)
        if number > session.series.last_round and not running.is_collecting:
            self._close_past_round(rounds)
        if number != progress.current:  # its status lags behind the store, or rounds was lowered
            return Decision(positions.running(running), RETRY_SECONDS)
        stored = session.pointer.stored
        is_reopening = stored is not None and stored.round == number and not stored.collects(number)
        if running.is_collecting and is_reopening and has_closed(session.view, self._keys(running)):
            running = replace(running, is_collecting=False)  # another runner noticed it first
        if self._has_lost_quorum(running):
            # It keeps its updates, and starts again once enough members are sampled and have access.
            return Decision(None, RETRY_SECONDS, DeleteRound(running))
        return self._announce(running)

    def _must_lower_quorum(self, running: OwnedRound) -> bool:
        session = self.session
        is_current = running.number == session.progress.current
        if not is_current or not must_lower_quorum(session.series, running):
            return False
        return not has_closed(session.view, self._keys(running))

    def _awaits_sample(self, running: OwnedRound) -> bool:
        if running.blocked_by is not Reason.MEMBERS_SILENT:
            return running.blocked_by is Reason.AWAITING_SAMPLE
        series = self.session.series
        spec = running.spec
        if spec is None or spec.sample is None or spec.has_reserve or not series.awaits_silent:
            return False
        # The round does not know of members that became available after it started.
        return can_grow(series, spec.sample, self.session.locked_out_of(running.number))

    def _widen(self, running: OwnedRound) -> Decision:
        """Replace a round that has missed its quorum with one that samples more members."""
        session = self.session
        number = running.number
        if number != session.progress.current:  # it would wait forever
            return Decision(None, RETRY_SECONDS, DeleteRound(running))
        expired = session.locked_out_of(number)
        tried = None if running.spec is None else running.spec.sample
        widen(session.series, session.view, number, self._keys(running), expired, tried or ())
        return Decision(positions.widening(running), RETRY_SECONDS, DeleteRound(running))

    def _has_lost_quorum(self, running: OwnedRound) -> bool:
        """Return whether too many members have expired, or have left the sample, during a round."""
        session = self.session
        stored = session.pointer.stored
        if not running.is_collecting or running.spec is None or session.series.suspend:
            return False
        if stored is None or not stored.collects(running.number):
            return False  # its uploads have not been reviewed yet
        has_access = session.shortage(running.number, running.spec) is None
        if has_access and not self._needs_larger_sample(running.number, running.spec):
            return False
        return not has_closed(session.view, self._keys(running))

    def _needs_larger_sample(self, number: int, spec: RoundSpec) -> bool:
        if spec.sample is None:
            return False
        expired = self.session.locked_out_of(number)
        return needs_more_members(self.session.series, spec.sample, spec.updates.min_count, expired)

    def _announce(self, running: OwnedRound) -> Decision:
        """Publish the state of the current round."""
        session = self.session
        stored = session.pointer.stored
        number = running.number
        if running.is_collecting:
            attempt = (running.uid, running.tries)
            deadline = self._deadline(running)
            state = SeriesState.COLLECTING
            session.publish(Announcement(state, number, deadline, attempt, running.spec))
        elif stored is None or stored.round <= number:
            session.publish(Announcement(SeriesState.AGGREGATING, number))
        session.maintain()
        return Decision(positions.running(running), RUNNING_SECONDS)

    def _deadline(self, running: OwnedRound) -> float | None:
        if running.opened is None or running.spec is None:
            return None
        # The round writes its record only once it waits for updates.
        stored = read_collection_time(self.session.view, self._keys(running))
        collection = stored or CollectionTime(running.opened)
        return collection.deadline(float(running.spec.updates.deadline_seconds))

    def _keys(self, round_: OwnedRound) -> Keys:
        return Keys(self.session.series.output_key(round_.number), round_.uid)

    def _defer(self, defer: Defer, rounds: Rounds) -> Decision:
        session = self.session
        delay = IDLE_SECONDS if defer.cause is None else _MISSING_MODEL_SECONDS
        rival_seconds = session.rival_expires - session.monotonic()
        if not self._must_stay_open(defer, rounds):
            self._close(rounds)
        session.maintain()
        position = positions.deferred(defer)
        stored = session.pointer.stored
        if stored is not None and session.has_rival and rival_seconds > 0:
            delay = min(delay, rival_seconds)
            if stored.state is SeriesState.COLLECTING:
                position = positions.deferred_beside_rival(defer, stored.round)
        return Decision(position, delay)

    def _must_stay_open(self, defer: Defer, rounds: Rounds) -> bool:
        """Return whether a pause has met a secure round that is announced, but was never run.

        Closing it would make its sites leave, and a running site never returns to a round.
        """
        stored = self.session.pointer.stored
        if self.session.series.secure is None or stored is None or defer.cause is not None:
            return False
        return defer.number not in rounds and stored.collects(defer.number)

    def _close_past_round(self, rounds: Rounds) -> None:
        """Close the pointer if it still invites updates for a past round, or has a dropped one."""
        stored = self.session.pointer.stored
        progress = self.session.progress
        if stored is None or stored.round == progress.current:
            return
        if stored.state is SeriesState.COLLECTING or stored.round in progress.dropped:
            self._close(rounds)

    def _close(self, rounds: Rounds) -> None:
        """Let the sites rest, and offer them the newest model, while no round runs."""
        session = self.session
        series = session.series
        progress = session.progress
        stored = session.pointer.stored
        last_ended = series.last_round if progress.current is None else progress.current - 1
        if stored is None:
            return
        if self._is_overtaken(last_ended, rounds) and session.monotonic() < session.rival_expires:
            return
        dropped_models = {series.output_key(number) for number in progress.dropped}
        has_dropped_model = stored.model is not None and stored.model.key in dropped_models
        has_dropped_failure = (
            stored.state is SeriesState.FAILED and stored.round in progress.dropped
        )
        if stored.has_ended and not has_dropped_model and not has_dropped_failure:
            return
        number = max(stored.round, progress.last_successful_round or 0)
        session.publish(Announcement(SeriesState.AGGREGATING, number))

    def _end(self, position: SeriesPosition, rounds: Rounds) -> Decision:
        session = self.session
        assert position.number is not None
        delay = math.inf if position.ended else IDLE_SECONDS
        # Operators share their spec, and none takes another step once the series has succeeded.
        is_binding = position.ended and not self._in_process
        if not is_binding and self._is_overtaken(position.number, rounds):
            return Decision(position, delay)
        if position.ended and not session.knows_best_to_offer():
            # Sites leave with the best model that a Finished pointer names.
            self._close(rounds)
            session.maintain()
            return Decision(positions.tidying(position), RETRY_SECONDS)
        state = SeriesState.FINISHED if position.ended else SeriesState.FAILED
        session.publish(Announcement(state, position.number))
        session.maintain()
        if position.ended and session.is_tidying:  # no step follows a success
            return Decision(positions.tidying(position), RETRY_SECONDS)
        if position.ended and session.awaited_evaluations is not None:
            return self._await_evaluations(position)
        if position.ended and session.members_snapshot() != self._members:
            return _AGAIN  # publishing may have frozen the scores of a new best model
        if position.ended and session.lacks_scores():
            return Decision(positions.unscored(position), IDLE_SECONDS)
        return Decision(position, delay)

    def _await_evaluations(self, final: SeriesPosition) -> Decision:
        self.session.renew_access()
        awaited = self.session.awaited_evaluations
        if awaited is None:  # the last ones were just frozen, and may change the best model
            return _AGAIN
        return Decision(positions.evaluating(final, awaited), RUNNING_SECONDS)

    def _is_overtaken(self, number: int, rounds: Rounds) -> bool:
        """Return whether another runner has announced a later round, of which this one knows nothing."""
        stored = self.session.pointer.stored
        if stored is None or not self.session.has_rival:
            return False
        return stored.round > number and stored.round not in rounds
