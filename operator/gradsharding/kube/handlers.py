"""Kopf handlers for rounds: they call RoundReconciler when a step is due, and write its status."""

import asyncio
import logging
import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import kopf

from gradsharding._coordinator.rounds.state.step import Finished, RoundPhase
from gradsharding.errors.reason import Reason
from gradsharding.kube.operator import Operator
from gradsharding.kube.rounds.handler_state import HandlerState
from gradsharding.kube.rounds.orphans import has_only_waited
from gradsharding.kube.rounds.reconciler import Reconciliation, RoundReconciler
from gradsharding.kube.rounds.rereading import RoundGone
from gradsharding.kube.rounds.status import is_terminal
from gradsharding.kube.rounds.write_guard import UNTOUCHED, WriteDeferred, WriteGuard
from gradsharding.kube.status_writer import StatusWriter

log = logging.getLogger(__name__)


class NextPass(kopf.TemporaryError):
    """Make Kopf write the status and call again after ``delay`` seconds. This is not a failure."""

    MARK = "(next reconciliation is scheduled)"

    def __init__(self, delay: float) -> None:
        super().__init__(self.MARK, delay=delay)


async def run_round(body: kopf.Body, patch: kopf.Patch, memo: kopf.Memo, **_: Any) -> None:
    """Reconcile a round once, then raise NextPass so that Kopf writes the status and calls again.

    Kopf stops the daemon when it sees a terminal status. It never calls a daemon that has
    returned, so returning earlier would lose a final status whose write hit a conflict.
    """
    operator: Operator = memo.operator
    state = HandlerState.of(memo)
    if state.is_gone or operator.stopping or body["metadata"]["uid"] in operator.released:
        return
    if is_terminal(body.get("status", {})):
        raise NextPass(operator.timing.write_retry)  # Kopf is about to stop this daemon
    try:
        delay = await _RoundPass(operator, state, body, patch).run()
    except RoundGone:  # the watch may never report it
        patch.fns.clear()
        await on_round_over("DELETED", body, memo)
        operator.series.note_round("DELETED", body)
        return
    raise NextPass(delay)


class _RoundPass:
    """One call of a round's daemon. Kopf keeps ``body`` current, and applies ``patch`` afterwards."""

    def __init__(
        self, operator: Operator, state: HandlerState, body: kopf.Body, patch: kopf.Patch
    ) -> None:
        self._operator = operator
        self._timing = operator.timing
        self._state = state
        self._body = body
        self._patch = patch
        self._reconciler = operator.reconciler(body)
        self._status = StatusWriter(operator, state, body, patch)

    async def run(self) -> float:
        """Do what the round needs next, and return the seconds until Kopf should call again."""
        try:
            if self._state.has_ended:
                return await self._repeat_final_status()
            is_due = await self._wait_for_step()
            return await self._step() if is_due else 0.0
        finally:
            # Kopf sends the patch from this task, and may retry for long. The liveness check must
            # not take that delay for a stuck round.
            self._reconciler.writer = asyncio.current_task() if self._patch else None

    async def _repeat_final_status(self) -> float:
        """Write the final status again, because the watch has not reported it yet."""
        self._reconciler.mark_alive()
        await self._reconciler.check_exists(self._body)
        await self._status.write(self._state.status)
        return self._timing.write_retry

    async def _wait_for_step(self) -> bool:
        """Wait for the next step. Return False if Kopf must get its turn before that is due.

        The daemon waits here and not in Kopf, so that a finished invocation can wake it.
        """
        generation = self._body["metadata"]["generation"]
        seconds = self._state.seconds_to_wait(self._operator.monotonic(), generation)
        if seconds <= 0:
            return True
        if self._patch.fns:  # Kopf has to retry a write that hit a conflict
            seconds = min(seconds, self._timing.write_retry)
        await self._reconciler.wait(seconds)
        return self._operator.monotonic() >= self._state.due or self._reconciler.has_finished_calls

    async def _step(self) -> float:
        """Reconcile, schedule the next step and report the result. Return Kopf's delay."""
        old_status = self._status.latest
        generation = self._body["metadata"]["generation"]
        done = await self._reconcile(old_status)
        if done is None:
            return 0.0
        if is_terminal(self._body.get("status", {})):
            return self._timing.write_retry  # another operator finished first: keep its status
        self._schedule(done, generation)
        if done.is_postponed:
            return 0.0
        await self._status.report(old_status, done.observed, generation)
        if done.observed.finished is None:
            return 0.0
        self._state.end()
        _report_end(self._operator, self._reconciler, done.observed.finished)
        return self._timing.write_retry

    async def _reconcile(self, status: Mapping[str, Any]) -> Reconciliation | None:
        """Reconcile, and maintain the annotation that proves that the round has not written.

        Returns None if Kopf must remove the annotation before the round can proceed.
        """
        uid = self._reconciler.identity.uid
        guard = self._operator.guards[uid]
        try:
            done = await self._reconciler.step(self._body, status)
        except WriteDeferred:
            # Kopf applies the patch before it calls the daemon again.
            self._patch.metadata.annotations[UNTOUCHED] = None
            guard.allow_writes()
            return None
        if done.observed.blocker is not None and guard.annotate():
            self._patch.metadata.annotations[UNTOUCHED] = uid
        return done

    def _schedule(self, done: Reconciliation, generation: int) -> None:
        observed = done.observed
        awaits_updates = observed.phase is RoundPhase.COLLECTING and observed.blocker is None
        self._state.schedule(
            due=self._operator.monotonic() + done.delay,
            generation=generation,
            longest_wait=math.inf if awaits_updates else self._timing.wait,
        )


def _report_end(operator: Operator, reconciler: RoundReconciler, finished: Finished) -> None:
    labels = str(finished.succeeded), finished.reason, reconciler.method
    operator.metrics.rounds.labels(*labels).inc()
    result = {"succeeded": finished.succeeded, "detail": finished.message}
    log.info("round ended: %s", finished.reason, extra={**reconciler.identity.log_fields, **result})


async def on_round_edit(body: kopf.Body, memo: kopf.Memo, **_: Any) -> None:
    """Wake a waiting round that was suspended or resumed, or has other members."""
    operator: Operator = memo.operator
    reconciler = operator.reconcilers.get(body["metadata"]["uid"])
    if reconciler is not None:
        reconciler.note(body)


async def on_round_over(type: str | None, body: kopf.Body, memo: kopf.Memo, **_: Any) -> None:  # noqa: A002 - Kopf's name
    """Stop local work for a round that was deleted, or finished by any operator."""
    state = HandlerState.of(memo)
    state.record_over(is_gone=type == "DELETED")
    # Kopf caches the object while it exists, and managedFields make up half of its size.
    body["metadata"].pop("managedFields", None)
    operator: Operator = memo.operator
    reconciler = operator.reconcilers.get(body["metadata"]["uid"])
    if reconciler is not None:
        guard = operator.guards[reconciler.identity.uid]
        if not guard.is_untouched(body):
            guard.allow_writes()
            if type != "DELETED" and not state.has_ended:
                await _clear_late_writes(reconciler, body, operator.timing.clean_up)
    if not state.left_nothing:
        operator.late.schedule(body, reconciler)
    await operator.forget(body["metadata"]["uid"])


async def _clear_late_writes(reconciler: RoundReconciler, body: kopf.Body, seconds: float) -> None:
    """Clean up after another operator finished the round and removed its round store.

    A local reconciliation may have written a plan in the meantime. Reconcile once more as if
    suspended, which cleans up after the stored outcome but starts nothing.
    """
    await reconciler.stop()
    suspended = {**body, "spec": {**body["spec"], "suspend": True}}
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await reconciler.step(suspended, body.get("status", {}))


async def clean_up(body: kopf.Body, memo: kopf.Memo, **_: Any) -> None:
    """Clean up a deleted round. On failure, post an Event and let the deletion proceed."""
    state = HandlerState.of(memo)
    if state.is_cleaned_up:  # Kopf calls again if the daemon was slow to stop
        return
    operator: Operator = memo.operator
    reconciler = operator.reconciler(body)
    guard = operator.guards[reconciler.identity.uid]
    is_untouched = guard.is_untouched(body) or has_only_waited(body)
    left_nothing = is_untouched or await _clean_store(
        reconciler, guard, body, operator.timing.clean_up
    )
    state.record_cleanup(left_nothing=left_nothing)
    if not left_nothing:
        operator.late.schedule(body, reconciler)
    await operator.forget(reconciler.identity.uid)


async def _clean_store(
    reconciler: RoundReconciler, guard: WriteGuard, body: kopf.Body, seconds: float
) -> bool:
    """Remove a deleted round's objects. Return True if it turns out that none can exist."""
    blocker = ""
    try:
        async with asyncio.timeout(seconds):
            await reconciler.stop()
            while (done := await _remove(reconciler, guard, body)).observed.finished is None:
                if done.observed.blocker and guard.excludes_leftovers(body):
                    return True
                blocker = done.observed.blocker.message if done.observed.blocker else ""
                await reconciler.wait(done.delay)
    except TimeoutError:
        _report_leftovers(reconciler, body, blocker or f"timed out after {seconds:.0f} s")
    except Exception as error:  # a bug must not block the deletion of a namespace
        log.exception("cleanup failed", extra=reconciler.identity.log_fields)
        _report_leftovers(reconciler, body, f"{type(error).__name__} in the operator")
    return False


async def _remove(
    reconciler: RoundReconciler, guard: WriteGuard, body: kopf.Body
) -> Reconciliation:
    status = body.get("status", {})
    try:
        return await reconciler.step(body, status, deleting=True)
    except WriteDeferred:  # the annotation is not on the object, or a plan contradicts it
        guard.allow_writes()
        return await reconciler.step(body, status, deleting=True)


def _report_leftovers(reconciler: RoundReconciler, body: kopf.Body, why: str) -> None:
    output = body["spec"]["output"]
    message = (
        f"cannot clean up the deleted round: {why}. If they exist, remove "
        f"{output['bucket']}/{output['key']}.round/{reconciler.identity.uid}/ "
        f"and any incomplete upload of {output['key']} manually"
    )
    log.warning(message, extra=reconciler.identity.log_fields)
    kopf.event(body, type="Warning", reason=Reason.CLEANUP_INCOMPLETE, message=message[:1000])


async def shut_down(memo: kopf.Memo, **_: Any) -> None:
    """Stop work on all rounds without changing their stored state."""
    await memo.operator.shut_down()
