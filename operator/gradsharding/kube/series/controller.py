"""Run one task for each series that is unfinished or has members, driven by Kopf's watch events.

A series needs only watch events, not a finalizer or a Kopf daemon: Kubernetes deletes its rounds
with it, and they clean up after themselves.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.rounds.state.timing import SpinGuard
from gradsharding._coordinator.series.stepping.step import RUNNING_SECONDS
from gradsharding.errors import GradsShardingError
from gradsharding.kube.invitations.shielding import accepts_insecure_store
from gradsharding.kube.rounds.orphans import series_of
from gradsharding.kube.rounds.status import owner_of
from gradsharding.kube.rounds.write_guard import is_missing_bucket
from gradsharding.kube.runtime.availability import Backoff, classify_api_error
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.series.gauges import SeriesGauges, blocking_reason_of
from gradsharding.kube.series.status import is_over

if TYPE_CHECKING:
    import kopf

    from gradsharding.kube.series.reconciler import SeriesReconciler

log = logging.getLogger(__name__)

_UNREAD_METADATA = ("resourceVersion", "managedFields", "finalizers")
"""The fields of a round on which no decision of its series depends."""


@dataclass(slots=True)
class _Worker:
    reconciler: SeriesReconciler
    version: tuple[int, bool]
    """The generation, and the only annotation that matters."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    is_over: bool = False
    blocking_reason: str | None = None
    rounds: dict[str, int] = field(default_factory=dict)
    """The fingerprint of each round at its last watch event, by name."""


class SeriesController:
    """Manage the series of one operator. ``make`` creates the reconciler of a series."""

    def __init__(
        self,
        make: Callable[[Mapping[str, Any]], SeriesReconciler],
        timing: OperatorTiming,
        backoff: Backoff,
        gauges: SeriesGauges | None = None,
    ) -> None:
        self._make = make
        self._timing = timing
        self._backoff = backoff
        self._gauges = gauges
        self._workers: dict[str, _Worker] = {}

    def __len__(self) -> int:
        return len(self._workers)

    @property
    def unfinished(self) -> int:
        """The number of series that need more than the renewal of their members' access."""
        return sum(not worker.is_over for worker in self._workers.values())

    @property
    def blocking_reasons(self) -> list[str]:
        """The reason in the status of each series that cannot proceed."""
        reasons = (worker.blocking_reason for worker in self._workers.values())
        return [reason for reason in reasons if reason is not None]

    def note(self, body: Mapping[str, Any]) -> None:
        """Handle an added or changed series. Status-only changes trigger no reconciliation."""
        if self._gauges is not None:
            self._gauges.note(body)
        uid = body["metadata"]["uid"]
        version = body["metadata"]["generation"], accepts_insecure_store(body)
        worker = self._workers.get(uid)
        if worker is None:
            if is_over(body) and "members" not in body.get("spec", {}):
                return
            worker = self._workers[uid] = _Worker(self._make(body), version)
            worker.task = asyncio.create_task(self._run(uid, worker))
        elif worker.version != version:
            worker.version = version
            worker.changed.set()
        worker.is_over = is_over(body)
        worker.blocking_reason = blocking_reason_of(body)

    def note_round(self, event: str | None, round_: Mapping[str, Any]) -> None:
        """Wake a round's series, unless only its finalizer changed: each step costs many requests."""
        owner = owner_of(round_)
        worker = self._workers.get(owner or "")
        if worker is None:
            return
        name = round_["metadata"]["name"]
        before = worker.rounds.pop(name, None)
        if event != "DELETED":
            worker.rounds[name] = _fingerprint(round_)
        if event != "MODIFIED" or worker.rounds[name] != before:
            self.wake(owner, is_listing=event is None)

    def wake(self, uid: str | None, *, is_listing: bool = False) -> None:
        """Reconcile a series because one of its rounds changed, or was listed by a new watch."""
        worker = self._workers.get(uid or "")
        if worker is None:
            return
        # A restart lists every round, which must not make the first step of every series urgent.
        if not is_listing or worker.reconciler.has_begun:
            worker.changed.set()

    def wake_successor(self, round_: Mapping[str, Any]) -> None:
        """Reconcile the series that may be waiting for the name of a deleted orphan."""
        if owner_of(round_) in self._workers:
            return
        wanted = (round_["metadata"]["namespace"], series_of(round_))
        for worker in self._workers.values():
            if (worker.reconciler.namespace, worker.reconciler.name) == wanted:
                worker.changed.set()

    async def forget(self, uid: str) -> None:
        """Stop a deleted series and notify its clients."""
        if self._gauges is not None:
            self._gauges.forget(uid)
        worker = self._workers.pop(uid, None)
        if worker is not None:
            await _stop(worker)
            await self._leave(worker.reconciler)

    async def shut_down(self) -> None:
        """Stop all tasks without changing any series."""
        if self._gauges is not None:
            self._gauges.clear()
        workers = list(self._workers.values())
        self._workers = {}
        await asyncio.gather(*map(_stop, workers))

    async def _run(self, uid: str, worker: _Worker) -> None:
        """Reconcile until the series needs no more work or is deleted, retrying all errors."""
        failures = 0
        guard = SpinGuard()
        while True:
            until_urgent = None if worker.changed.is_set() else partial(_until_urgent, worker)
            worker.changed.clear()
            try:
                requested = await worker.reconciler.step(until_urgent)
                delay = guard.delay(requested, progressed=worker.reconciler.is_housekeeping)
                failures = 0
            except Exception as error:  # noqa: BLE001 - logged and retried
                failures += 1
                delay = self._backoff.pause(failures)
                _log_failure(worker.reconciler, error)
            if worker.reconciler.gone or (math.isinf(delay) and not worker.changed.is_set()):
                break
            await _wait(worker, delay)
        self._workers.pop(uid, None)
        if worker.reconciler.gone:  # the deletion was noticed before its watch event arrived
            if self._gauges is not None:
                self._gauges.forget(uid)
            await self._leave(worker.reconciler)

    async def _leave(self, reconciler: SeriesReconciler) -> None:
        try:
            async with asyncio.timeout(self._timing.clean_up):
                await reconciler.leave()
        except (GradsShardingError, TimeoutError) as error:
            if is_missing_bucket(error):  # the pointer is gone too
                return
            log.warning(
                "cannot notify clients of the deleted series: %s",
                error,
                extra=_log_fields(reconciler),
            )


async def on_series_event(type: str | None, body: kopf.Body, memo: kopf.Memo, **_: Any) -> None:  # noqa: A002 - Kopf's name
    """Handle a series that was added, changed or deleted."""
    controller: SeriesController = memo.operator.series
    if type == "DELETED":
        await controller.forget(body["metadata"]["uid"])
    elif not memo.operator.stopping:
        controller.note(dict(body))


async def on_owned_round_event(
    type: str | None,  # noqa: A002 - Kopf's name
    body: kopf.Body,
    memo: kopf.Memo,
    **_: Any,
) -> None:
    """Wake the series that owns a changed or deleted round."""
    controller: SeriesController = memo.operator.series
    controller.note_round(type, body)
    if type == "DELETED":
        controller.wake_successor(body)


def _fingerprint(round_: Mapping[str, Any]) -> int:
    meta = {key: value for key, value in round_["metadata"].items() if key not in _UNREAD_METADATA}
    return hash(json.dumps({**round_, "metadata": meta}, sort_keys=True))


async def _until_urgent(worker: _Worker) -> None:
    """Keep polling while a step is deferred, until there is news or a periodic step is due."""
    await _wait(worker, RUNNING_SECONDS)
    worker.changed.clear()  # the step has read nothing yet, so it will see the news


async def _wait(worker: _Worker, seconds: float) -> None:
    """Wait until a watch or a poll has news, for at most ``seconds``."""

    async def poll() -> None:
        try:
            await worker.reconciler.until_news()
        except Exception as error:  # noqa: BLE001 - logged, and the reconciliation starts afresh
            _log_failure(worker.reconciler, error)
        worker.changed.set()

    polling = asyncio.create_task(poll())
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await worker.changed.wait()
    finally:
        polling.cancel()


def _log_failure(reconciler: SeriesReconciler, error: Exception) -> None:
    if classify_api_error(error, "") is None:
        log.exception("series reconciliation failed", extra=_log_fields(reconciler))
    else:
        cause = getattr(error, "status", type(error).__name__)
        log.info("series reconciliation failed: %s", cause, extra=_log_fields(reconciler))


def _log_fields(reconciler: SeriesReconciler) -> dict[str, str]:
    return {"namespace": reconciler.namespace, "series": reconciler.name}


async def _stop(worker: _Worker) -> None:
    assert worker.task is not None
    worker.task.cancel()
    await asyncio.wait([worker.task])  # does not raise, so a failed task cannot block shutdown
