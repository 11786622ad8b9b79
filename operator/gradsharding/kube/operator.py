"""State and background tasks shared by all rounds of an operator process."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from gradsharding.kube.rounds.events import AttemptReporter
from gradsharding.kube.rounds.late_writes import LateWrites
from gradsharding.kube.rounds.reconciler import RoundReconciler
from gradsharding.kube.rounds.write_guard import WriteGuard
from gradsharding.kube.runtime.availability import Availability
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.timing import OperatorTiming, Sleep
from gradsharding.kube.series.controller import SeriesController
from gradsharding.kube.server import Health, serve
from gradsharding.kube.stranded import StrandedRounds
from gradsharding.kube.sweep import Sweep, sweep_forever


@dataclass(slots=True)
class Operator:
    """A running operator, created by ``wiring.wire``. Call ``close`` when done."""

    metrics: Metrics
    availability: Availability
    reporter: AttemptReporter
    late: LateWrites
    sweep: Sweep
    make_reconciler: Callable[[Mapping[str, Any], WriteGuard], RoundReconciler]
    reconcilers: dict[str, RoundReconciler]
    """Reconcilers of unfinished rounds, by UID."""
    series: SeriesController
    clock: Callable[[], float]
    """Unix seconds, for deadlines and status timestamps."""
    monotonic: Callable[[], float]
    """Seconds, for ages and pauses."""
    sleep: Sleep
    timing: OperatorTiming
    close_connections: Callable[[], Any]
    guards: dict[str, WriteGuard] = field(default_factory=dict)
    """The write guard of each reconciler, by UID."""
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    server: web.AppRunner | None = None
    stopping: bool = False
    stranded: StrandedRounds | None = None
    released: set[str] = field(default_factory=set)
    """The UIDs of rounds that are gone, although no watch will report it."""

    async def begin(self, port: int, waiting: Callable[[], str] = str) -> None:
        """Start the HTTP server and background tasks. Raises SettingsError if the port is in use.

        ``waiting`` returns why the operator is not ready, for /readyz, or an empty string.
        """
        health = Health(self.reconcile_age, waiting)
        self.server = await serve(port, health, self.metrics.registry)
        jobs = (self.sweep.once, self.late.clear)
        sweeping = sweep_forever(
            jobs, lambda: self.availability.problem is None, self.timing.sweep, self.sleep
        )
        watching = health.watch(self.timing.lag, self.monotonic, self.sleep)
        background = (watching, self.count_active(), sweeping)
        self.tasks = [asyncio.create_task(work) for work in background]
        if self.stranded is not None:
            self.tasks.append(asyncio.create_task(self._release_stranded(self.stranded)))

    def reconciler(self, body: Mapping[str, Any]) -> RoundReconciler:
        """Return a round's reconciler, creating it on first use."""
        uid = body["metadata"]["uid"]
        if uid not in self.reconcilers:
            if self.stranded is not None:
                self.stranded.namespaces.add(body["metadata"]["namespace"])
            self.guards[uid] = WriteGuard(body)
            self.reconcilers[uid] = self.make_reconciler(body, self.guards[uid])
            self.metrics.running.set(len(self.reconcilers))
        return self.reconcilers[uid]

    async def forget(self, uid: str) -> None:
        """Stop and discard a round's reconciler."""
        reconciler = self.reconcilers.pop(uid, None)
        self.guards.pop(uid, None)
        self.reporter.forget(uid)
        self.metrics.running.set(len(self.reconcilers))
        if reconciler is not None:
            await reconciler.stop()
            reconciler.release()

    def reconcile_age(self) -> float:
        """Return the longest time in seconds that a running round has gone unreconciled.

        Time lost to Kubernetes API problems does not count.
        """
        if self.availability.problem is not None:
            return 0.0
        available_for = self.monotonic() - self.availability.available_since
        is_retrying = self.availability.is_retrying
        ages = (
            reconciler.reconcile_age
            for reconciler in self.reconcilers.values()
            if not (is_retrying and reconciler.is_writing)
        )
        return min(available_for, max(ages, default=0.0))

    async def count_active(self) -> None:
        """Update the gauges of invocations, series and blocked work until cancelled."""
        while True:
            self.metrics.active.set(
                sum(reconciler.active for reconciler in self.reconcilers.values())
            )
            self.metrics.series.set(self.series.unfinished)
            self.metrics.set_blocked(self._blocked())
            await self.sleep(self.timing.gauge)

    def _blocked(self) -> Iterator[tuple[str, str]]:
        """Yield the kind and reason of everything that cannot proceed."""
        if self.availability.problem is not None:
            yield "operator", self.availability.problem.kind.value
        for reconciler in self.reconcilers.values():
            if reconciler.blocker is not None:
                yield "round", reconciler.blocker.reason
        for reason in self.series.blocking_reasons:
            yield "series", reason

    async def _release_stranded(self, stranded: StrandedRounds) -> None:
        """Unlike the sweep, this also runs while the operator lacks its permissions."""
        while True:
            await self.sleep(self.timing.poll)
            running = [reconciler.identity for reconciler in self.reconcilers.values()]
            for uid in await stranded.release_unwatched(running):
                self.released.add(uid)
                await self.forget(uid)

    def resume(self) -> None:
        """Accept rounds, at startup and after ``shut_down``."""
        self.stopping = False

    async def shut_down(self) -> None:
        """Stop work on all rounds and series, which can later resume from the store."""
        self.stopping = True  # a late watch event can make Kopf start another daemon
        await self.series.shut_down()
        await asyncio.gather(*(self.forget(uid) for uid in list(self.reconcilers)))

    async def close(self) -> None:
        """Stop all work and close connections."""
        for task in self.tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        await self.shut_down()
        if self.stranded is not None:
            await self.stranded.release_at_exit()
        if self.server is not None:
            await self.server.cleanup()
        await self.close_connections()
