"""Kopf handlers for rounds: they call RoundReconciler when a step is due, and write its status."""

import asyncio
import logging
import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import kopf

from gradsharding.kube.operator import Operator
from gradsharding.kube.rounds.handler_state import HandlerState
from gradsharding.kube.rounds.orphans import has_only_waited
from gradsharding.kube.rounds.reconciler import Reconciliation, RoundReconciler
from gradsharding.kube.rounds.status import is_terminal, must_write, project
from gradsharding.kube.rounds.write_guard import UNTOUCHED, WriteDeferred, WriteGuard
from gradsharding.kube.runtime.logs import NextPass
from gradsharding.reason import Reason
from gradsharding.rounds.state.step import Finished, RoundPhase

log = logging.getLogger(__name__)


async def run_round(body: kopf.Body, patch: kopf.Patch, memo: kopf.Memo, **_: Any) -> None:
    """Reconcile a round once, then raise NextPass so that Kopf writes the status and calls again.

    Kopf stops the daemon when it sees a terminal status. It never calls a daemon that has
    returned, so returning earlier would lose a final status whose write hit a conflict.
    """
    operator: Operator = memo.operator
    state = HandlerState.of(memo)
    if state.is_gone or operator.stopping or body["metadata"]["uid"] in operator.released:
        return
    timing = operator.timing
    if is_terminal(body.get("status", {})):
        raise NextPass(timing.write_retry)  # Kopf is about to stop this daemon
    reconciler = operator.reconciler(body)
    reconciler.writer = asyncio.current_task() if patch.fns else None
    if state.has_ended:
        reconciler.mark_alive()
        await _write(operator, reconciler, state, state.status, body, patch)
        raise NextPass(timing.write_retry)
    wait = state.seconds_to_wait(operator.monotonic(), body["metadata"]["generation"])
    if wait > 0:
        await reconciler.wait(min(wait, timing.write_retry) if patch.fns else wait)
        if operator.monotonic() < state.due and not reconciler.has_finished_calls:
            raise NextPass(0.0)
    # Prefer the last written status, because the watched body can lag behind it.
    old: Mapping[str, Any] = state.status or dict(body.get("status", {}))
    generation = body["metadata"]["generation"]
    done = await _step(operator, reconciler, body, old, patch)
    if is_terminal(body.get("status", {})):
        raise NextPass(timing.write_retry)  # another operator finished first: keep its status
    is_waiting = done.observed.phase is RoundPhase.COLLECTING and done.observed.blocker is None
    state.schedule(
        due=operator.monotonic() + done.delay,
        generation=generation,
        longest_wait=math.inf if is_waiting else timing.wait,
    )
    new = project(old, done.observed, body["spec"], generation, operator.clock())
    finished = done.observed.finished
    since = operator.monotonic() - state.written_at
    if finished is not None or must_write(old, new, since, timing.counters):
        await _write(operator, reconciler, state, new, body, patch)
        uid = reconciler.identity.uid
        rejection = done.observed.rejection
        for kind, reason, message in operator.reporter.events(uid, old, new, rejection):
            kopf.event(body, type=kind, reason=reason, message=message)
    elif new != old:
        state.postpone_write(timing.counters)
    if finished is not None:
        state.end()
        _report_end(operator, reconciler, finished)
    raise NextPass(0.0 if finished is None else timing.write_retry)


async def _step(
    operator: Operator,
    reconciler: RoundReconciler,
    body: kopf.Body,
    status: Mapping[str, Any],
    patch: kopf.Patch,
) -> Reconciliation:
    """Reconcile, and maintain the annotation that proves that the round has not written."""
    uid = reconciler.identity.uid
    guard = operator.guards[uid]
    try:
        done = await reconciler.step(body, status)
    except WriteDeferred:
        # Kopf applies the patch before it calls the daemon again.
        patch.metadata.annotations[UNTOUCHED] = None
        guard.allow_writes()
        reconciler.writer = asyncio.current_task()
        raise NextPass(0.0) from None
    if done.observed.blocker is not None and guard.annotate():
        patch.metadata.annotations[UNTOUCHED] = uid
        reconciler.writer = asyncio.current_task()
    return done


async def _write(
    operator: Operator,
    reconciler: RoundReconciler,
    state: HandlerState,
    status: Mapping[str, Any],
    body: kopf.Body,
    patch: kopf.Patch,
) -> None:
    """Put the status into Kopf's patch, replacing any write that hit a conflict.

    The patch is conditional on the last watched resourceVersion. Wait for the previous write's
    watch event first, or this write would conflict with it.
    """
    reconciler.writer = asyncio.current_task()
    for _ in range(100):
        if body["metadata"]["resourceVersion"] != state.written_over:
            break
        await asyncio.sleep(0.01)
    state.record_write(status, body["metadata"]["resourceVersion"], operator.monotonic())
    patch.fns[:] = [partial(_set_status, status=status)]


def _set_status(body: dict[str, Any], status: Mapping[str, Any]) -> None:
    if not is_terminal(body.get("status", {})):  # otherwise another operator finished first
        body.setdefault("status", {}).update(status)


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
                blocker = done.observed.blocker[1] if done.observed.blocker else ""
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
