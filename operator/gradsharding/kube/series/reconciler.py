"""Reconcile one series.

Each reconciliation reads the existing rounds and the store, then takes one action. Its decisions
rest on no state that cannot be recomputed, so a restart or a second operator changes nothing. The
work in the store is done first, and yields a ``SeriesDecision``: a status, a delay, and at most one round
to create or to delete. The order of the steps keeps these invariants:

- A retry's attempt is written to the status before the failed round is deleted, and the rounds are
  read before the status. A reader that misses the round therefore sees the count.
- If another process has changed the pointer, the rounds are read again before anything is
  published, so that stale rounds do not overwrite a newer pointer.
- Access is renewed before the progress is determined, so that a blocked series still revokes.
- Only the operator whose status write succeeds emits the Events and metrics of that change.
- For a series with members that is over, only their access is renewed. Its status stays, and a
  model that was deleted since is not computed again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import ALL_DISCARDED, MORE_ROUNDS, SeriesSpec, parse_series
from gradsharding.errors import ModelWarning, ResourceError, StoreError, StoreRefused
from gradsharding.execution.threads import in_thread
from gradsharding.kube.rounds.events import Event, bounded
from gradsharding.kube.runtime.reasons import blocking_reason
from gradsharding.kube.runtime.secrets import RotatingKeys, SecretUnusable
from gradsharding.kube.series import status
from gradsharding.kube.series.api import Conflict, SeriesApi, Unacceptable
from gradsharding.kube.series.owned_rounds import (
    RESOURCE_FIELDS,
    RoundObject,
    members_due,
    owned_rounds,
    round_body,
)
from gradsharding.kube.series.status import SeriesEvents, SeriesPosition
from gradsharding.reason import Reason
from gradsharding.rounds.collection.membership import describe_members
from gradsharding.rounds.state.deadline import read_collection_time
from gradsharding.rounds.state.keys import Keys
from gradsharding.rounds.state.timing import Cadence
from gradsharding.rounds.state.warnings import warnings_in
from gradsharding.series.actions import (
    Abandon,
    Action,
    CreateRound,
    Fail,
    Finish,
    Hold,
    RetryRound,
    Wait,
    attempt_to_record,
    next_action,
    rounds_to_delete,
)
from gradsharding.series.session import SeriesBlocked, SeriesSession

if TYPE_CHECKING:
    from gradsharding.api.spec import RoundSpec
    from gradsharding.kube.runtime.metrics import Metrics
    from gradsharding.kube.runtime.runner_factory import RunnerFactory
    from gradsharding.kube.runtime.timing import OperatorTiming
    from gradsharding.store import Bucket

log = logging.getLogger(__name__)

Json = Mapping[str, Any]

Owned = Mapping[int, RoundObject]

OVER = math.inf

_EVALUATION_POLL_SECONDS = 2.0


Post = Callable[[Json, Event], None]
"""Callback that posts a Kubernetes Event for an object."""


@dataclass(frozen=True, slots=True)
class SeriesDecision:
    """A status to write (None: skip the write), and an action to take after it."""

    position: SeriesPosition | None
    delay: float
    act: Callable[[], Awaitable[None]] | None = None

    def with_status(self, **fields: Any) -> SeriesDecision:
        """Set fields of the status to write, if there is one."""
        return replace(self, position=self.position and replace(self.position, **fields))


class SeriesReconciler:
    """Reconcile the series with the UID of ``body``."""

    def __init__(
        self,
        body: Json,
        api: SeriesApi,
        factory: RunnerFactory,
        timing: OperatorTiming,
        metrics: Metrics,
        post: Post,
    ) -> None:
        meta = body["metadata"]
        self.namespace = meta["namespace"]
        self.name = meta["name"]
        self.uid = meta["uid"]
        self.gone = False
        """Whether the series was deleted."""
        self._api = api
        self._factory = factory
        self._timing = timing
        self._metrics = metrics
        self._post = post
        self._keys = RotatingKeys()
        self._events = SeriesEvents()
        self._session: SeriesSession | None = None
        self._ca = ""
        """The CA certificates that the session's buckets were opened with."""
        self._backoff = Cadence(timing.error_retry, timing.error_retry_max)
        self._conflicting_round = -1
        """The round number whose name conflicted in the last reconciliation."""
        self._warnings: dict[str, ModelWarning] = {}
        """The latest warning of each code. A round may be deleted before the next status write."""
        self._renewal_error: Reason | None = None
        """Why the last renewal for a finished series failed."""

    async def step(self) -> float:
        """Reconcile once; return the seconds until the next time, or OVER. API errors propagate."""
        # Read the rounds first. A round's try count is written to the status before the round is
        # deleted, so a reader that misses the round sees the count.
        rounds = await self._api.rounds(self.namespace, self.name)
        body = await self._api.series(self.namespace, self.name)
        if (
            body is None
            or body["metadata"]["uid"] != self.uid
            or body["metadata"].get("deletionTimestamp")
        ):
            self.gone = True
            return OVER
        if status.is_over(body) and "members" in body["spec"]:
            return await self._renew_finished(body)
        try:
            decision = await self._decide(body, rounds)
            if decision.position is not None:
                await self._write_status(body, decision.position)
            if decision.act is not None:
                await decision.act()
        except Conflict:
            return 0.0
        except SeriesBlocked as error:  # creating the round failed; the status already reports it
            return self._backoff.after((error.reason, str(error)))
        return decision.delay

    async def leave(self) -> None:
        """Notify clients of the deletion. Raises StoreError, ResourceError or SecretUnusable."""
        if self._session is not None:
            await in_thread(self._session.pointer.mark_deleted)

    async def _renew_finished(self, body: Json) -> float:
        """Keep the access of a finished series' members current, and return the next delay.

        Nothing else is touched: its status must stay, and deleted models must not be computed again.
        """
        try:
            session = await self._open(parse_series({key: body[key] for key in RESOURCE_FIELDS}))
            await in_thread(session.read_pointer)
            delay = await in_thread(session.renew_access)
        except (ResourceError, SecretUnusable, StoreError) as error:
            reason = _reason_of(error)
            if reason != self._renewal_error:
                message = f"cannot renew the members' access: {error}"
                log.warning(message, extra={"namespace": self.namespace, "series": self.name})
                self._post(body, bounded(("Warning", reason, message)))
            self._renewal_error = reason
            return self._backoff.after(reason)
        self._renewal_error = None
        return delay

    async def _decide(self, body: Json, rounds: list[Any]) -> SeriesDecision:
        try:
            spec = parse_series({key: body[key] for key in RESOURCE_FIELDS})
        except ResourceError as error:
            position = SeriesPosition(Reason.INVALID_SPEC, str(error), ended=False, event="Warning")
            return SeriesDecision(position, self._timing.series_idle)
        try:
            decision = await self._advance(spec, body, owned_rounds(rounds, self.uid))
        except (SeriesBlocked, SecretUnusable, StoreError) as error:
            reason = _reason_of(error)
            if reason is Reason.MODEL_MISSING and self._session is not None:
                with suppress(StoreError):  # retried in the next reconciliation
                    await in_thread(self._session.reset_if_manifest_deleted)
            position = SeriesPosition(reason, str(error), event="Warning")
            decision = SeriesDecision(position, self._backoff.after((reason, str(error))))
        return decision.with_status(suspended=spec.suspend, last_round=spec.last_round)

    async def _advance(self, spec: SeriesSpec, body: Json, owned: Owned) -> SeriesDecision:
        """Determine the progress, delete the rounds beyond ``history``, and take the next action."""
        for number in sorted(owned):
            await self._hand_over_members(body, owned[number])
            reported = warnings_in(owned[number].body.get("status", {}))
            self._warnings |= {warning.code: warning for warning in reported}
        session = await self._open(spec)
        if await in_thread(session.read_pointer):
            # Another process wrote the pointer, possibly after the rounds were read. Read them
            # again, so that stale state does not overwrite it.
            return SeriesDecision(None, 0.0)
        await in_thread(session.renew_access)  # first, so that a blocked series still revokes
        running = {owned_round.name for owned_round in owned.values() if owned_round.end is None}
        progress = await in_thread(lambda: session.refresh(running))
        for old in rounds_to_delete(spec, owned, progress.current):
            await self._delete_round(owned[old.number])
        recorded = status.recorded_attempt(body.get("status", {}))
        action = next_action(spec, progress, owned, recorded)
        decision = await self._take(action, session, body, owned)
        renewal = await in_thread(session.renew_access)
        decision = replace(decision, delay=min(decision.delay, renewal))
        if decision.position is None or decision.position.number is None:
            return decision
        _, tries = attempt_to_record(decision.position.number, decision.position.tries, recorded)
        return decision.with_status(
            tries=tries,
            progress=progress,
            restart=session.series.restarts.latest,
            summary=session.summary,
            expired=session.expired_members,
        )

    async def _take(
        self, action: Action, session: SeriesSession, body: Json, owned: Owned
    ) -> SeriesDecision:
        """Do an action's work in the store, and return its status and its work in the cluster."""
        spec = session.series
        progress = session.progress
        idle = self._timing.series_idle
        match action:
            case CreateRound(number, tries):
                start = await in_thread(lambda: session.start_round(resume=False))
                if session.shortage(number, start) is not None:
                    return await self._await_members(session, action, start)
                round_ = round_body(
                    spec, body, number, progress.last_successful_round, tries, start
                )
                return SeriesDecision(None, 0.0, lambda: self._create_round(body, number, round_))
            case RetryRound(failed, tries):
                owned_round = owned[failed.number]
                message = f"retrying round {owned_round.number} after {owned_round.end_message}"
                position = SeriesPosition(
                    Reason.COLLECTING,
                    message,
                    number=owned_round.number,
                    tries=tries,
                    event="Warning",
                )
                return SeriesDecision(position, 0.0, lambda: self._delete_round(owned_round))
            case Wait(running):
                owned_round = owned[running.number]
                session.rejections = owned_round.rejections
                if owned_round.number == progress.current:  # else its status lags behind the store
                    await _publish(lambda: self._publish_round(session, owned_round))
                await in_thread(session.maintain)
                event = ""
                if owned_round.blocked_by:
                    reason = owned_round.blocked_by
                    event = "Warning"
                elif owned_round.is_collecting:
                    reason = Reason.COLLECTING
                else:
                    reason = Reason.AGGREGATING
                position = SeriesPosition(
                    reason,
                    owned_round.activity,
                    number=owned_round.number,
                    tries=owned_round.tries,
                    event=event,
                )
                return SeriesDecision(
                    replace(position, awaited=owned_round.awaited), self._timing.series
                )
            case Abandon(running):
                owned_round = owned[running.number]
                await _publish(session.publish_best)  # closes the round for the sites
                message = f"abandoning round {running.number} because of spec.discardedRounds"
                position = SeriesPosition(
                    Reason.AGGREGATING, message, number=running.number, tries=running.tries
                )
                return SeriesDecision(
                    position, self._timing.series, lambda: self._delete_round(owned_round)
                )
            case Hold(number, cause):
                await _publish(session.publish_best)  # evaluations are still being frozen
                await in_thread(session.maintain)
                if cause is not None:
                    position = SeriesPosition(
                        Reason.MODEL_MISSING, cause, number=number, event="Warning"
                    )
                    return SeriesDecision(position, self._backoff.after(cause))
                message = f"round {number} will not start while spec.suspend is true"
                return SeriesDecision(
                    SeriesPosition(Reason.SUSPENDED, message, number=number), idle
                )
            case Fail() | Finish():
                await _publish(lambda: session.publish(*session.final_state()))
                await in_thread(session.maintain)
                position = _final_position(session, owned)
                if position.ended and (awaited := session.awaited_evaluations) is not None:
                    return SeriesDecision(_evaluating(position, awaited), _EVALUATION_POLL_SECONDS)
                return SeriesDecision(position, OVER if position.ended else idle)

    async def _await_members(
        self, session: SeriesSession, due: CreateRound, start: RoundSpec
    ) -> SeriesDecision:
        """Let sites deliver to a round that is not created yet, so that its deadline does not run."""
        number = due.number
        await _publish(
            lambda: session.publish(SeriesState.COLLECTING, number, None, due.tries, start)
        )
        await in_thread(session.maintain)
        shortage = session.shortage(number, start)
        if shortage is None:  # publishing has found updates for the round
            return SeriesDecision(None, 0.0)
        position = SeriesPosition(
            Reason.MEMBERS_EXPIRED, shortage, number=number, tries=due.tries, event="Warning"
        )
        return SeriesDecision(position, self._timing.series)

    def _publish_round(self, session: SeriesSession, running: RoundObject) -> bool:
        number = running.number
        uid = running.uid
        if not running.is_collecting:
            return session.publish(SeriesState.AGGREGATING, number, attempt=uid)
        stored = read_collection_time(session.output, Keys(session.series.output_key(number), uid))
        deadline = running.deadline(self._factory.clock(), stored)
        return session.publish(SeriesState.COLLECTING, number, deadline, uid, running.spec)

    async def _create_round(self, body: Json, number: int, round_: Json) -> None:
        """Create a round, or write a status that says why not. Raises SeriesBlocked or Conflict."""
        try:
            await self._api.create_round(self.namespace, round_)
        except Conflict:
            if self._conflicting_round != number:
                self._conflicting_round = number
                raise  # probably created by another operator; the next reconciliation sees it
            reason = Reason.NAME_TAKEN
            message = (
                f"AggregationRound {round_['metadata']['name']} already exists and is not owned by "
                "this series. Delete it or rename the series."
            )
        except Unacceptable as error:
            reason = Reason.INVALID_SPEC
            message = f"the API server rejected round {number}: {error}"
        else:
            self._conflicting_round = -1
            return
        await self._write_status(body, SeriesPosition(reason, message, event="Warning"))
        raise SeriesBlocked(message, reason)

    async def _hand_over_members(self, body: Json, round_: RoundObject) -> None:
        """Give a collecting round the series' members. Raises SeriesBlocked or Conflict."""
        members = members_due(body, round_.body)
        if members is None or not round_.is_collecting:
            return
        try:
            await self._api.set_members(round_.body, members)
        except Unacceptable as error:
            message = f"the API server rejected the members of round {round_.number}: {error}"
            raise SeriesBlocked(message) from None

    async def _delete_round(self, round_: RoundObject) -> None:
        await self._api.delete_round(self.namespace, round_.name, round_.uid)

    async def _open(self, spec: SeriesSpec) -> SeriesSession:
        """Read the Secrets, validate the endpoint, and reopen the buckets for a new spec or CA."""
        first = spec.round(spec.first_round, None)
        factory = self._factory
        ca = await factory.read_secrets(first, self.namespace, self._keys)
        await factory.check(first, *([spec.pointer.bucket] if spec.pointer else []))
        if (session := self._session) is not None and spec.members is not None:
            # A new session would read every access document again.
            edited = replace(
                session.series,
                members=spec.members,
                rounds=spec.rounds,
                suspend=spec.suspend,
                secure=spec.secure,
            )
            if session.series.members is not None and session.series != spec == edited:
                await in_thread(lambda: session.update(spec))
        if self._session is None or (self._session.series, self._ca) != (spec, ca):
            if self._session is not None and self._session.series.pointer != spec.pointer:
                with suppress(StoreRefused, ResourceError):  # release clients of the old pointer
                    await in_thread(self._session.pointer.mark_deleted)

            async def opened(bucket: str) -> Bucket:
                return await in_thread(lambda: factory.open_bucket(first, bucket, self._keys, ca))

            output = await opened(first.output.bucket)
            pointer = None if spec.pointer is None else await opened(spec.pointer.bucket)
            is_shared = first.updates.bucket == first.output.bucket
            updates = output if is_shared else await opened(first.updates.bucket)
            self._session = SeriesSession(spec, updates, output, pointer)
            self._ca = ca
        return self._session

    async def _write_status(self, body: Json, position: SeriesPosition) -> None:
        """Write a changed status, then emit its metrics and Events. Raises Conflict.

        Only the operator whose write succeeds emits them.
        """
        old = body.get("status", {})
        generation = body["metadata"]["generation"]
        now = self._factory.clock()
        new = status.project(old, position, generation, now, self._warnings.values())
        if new == old:
            return
        await self._api.write_status(body, new)
        for outcome, count in status.rounds_ended(old, new).items():
            self._metrics.series_rounds.labels(outcome).inc(count)
        for event in self._events.after_write(old, new, position):
            self._post(body, bounded(event))


def _reason_of(error: ResourceError | SecretUnusable | StoreError) -> Reason:
    if isinstance(error, SeriesBlocked):
        return error.reason
    return Reason.INVALID_SPEC if isinstance(error, ResourceError) else blocking_reason(error)


async def _publish(write: Callable[[], bool]) -> None:
    """Write the pointer. Raises Conflict if another process has changed it."""
    if not await in_thread(write):
        raise Conflict


def _evaluating(final: SeriesPosition, awaited: tuple[str, ...]) -> SeriesPosition:
    """Describe a series whose rounds are done, but whose best model may still change."""
    whose = describe_members(awaited) if awaited else "the final model"
    message = f"{final.message}; waiting for the evaluation of {whose}"
    return SeriesPosition(Reason.COLLECTING, message, number=final.number, awaited=awaited)


def _final_position(session: SeriesSession, owned: Owned) -> SeriesPosition:
    """Describe a series that has finished, or that a failed round has stopped."""
    spec = session.series
    progress = session.progress
    _, number = session.final_state()
    tries = 1
    message = f"{progress.succeeded} of {spec.rounds} rounds succeeded"
    if progress.skipped:
        message += f"; failed and skipped: {len(progress.skipped)}"
    if progress.dropped:
        message += f"; discarded or abandoned: {len(progress.dropped)}"
    if progress.stop is not None:
        message += f"; {progress.stop.describe()}"
    if progress.current is not None:
        failed = owned[progress.current]
        tries = failed.tries
        message = (
            f"round {number}: {failed.end_message}. Fix the cause, "
            f"then delete AggregationRound {failed.name} to retry it"
        )
    elif progress.succeeded:
        return SeriesPosition(Reason.FINISHED, message, ended=True, number=number, event="Normal")
    elif progress.dropped:
        message = ALL_DISCARDED
    elif spec.secure is not None:
        message += f". {MORE_ROUNDS}"
    else:
        message += (
            ". To retry, fix the cause, delete the failed AggregationRounds and set "
            "spec.onRoundFailure to Stop"
        )
    return SeriesPosition(
        Reason.ROUND_FAILED, message, ended=False, number=number, tries=tries, event="Warning"
    )
