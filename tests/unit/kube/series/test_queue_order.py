"""The order of series and rounds in a busy operator, with the real controller and queue."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from gradsharding._coordinator.series.stepping.step import Decision
from gradsharding.kube.runtime.availability import Backoff
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.runtime.work_queue import FIRST, QueueLimits, WorkQueue, store_of
from gradsharding.kube.series.controller import SeriesController, on_owned_round_event
from gradsharding.kube.series.reconciler import SeriesReconciler

STORE = store_of({})
HOUR = 3600.0


class ScriptedReconciler(SeriesReconciler):
    """Records its steps, and asks for the operator's number of housekeeping steps."""

    def __init__(self, body, operator):
        api = SimpleNamespace(
            rounds=lambda *_: asyncio.sleep(0, result=[]),
            series=lambda *_: asyncio.sleep(0, result=body),
        )
        settings = SimpleNamespace(common_labels={})
        factory = SimpleNamespace(queue=operator.queue, clock=time.time, settings=settings)
        watch = SimpleNamespace(is_due=False)
        super().__init__(body, api, factory, OperatorTiming(), None, None, None, None, watch)
        self._operator = operator

    async def _decide(self, body, owned):
        operator = self._operator
        operator.order.append(self.name)
        await asyncio.sleep(0)
        has_more = operator.order.count(self.name) <= operator.pieces
        return Decision(None, 0.0 if has_more else HOUR, is_housekeeping=has_more)

    async def until_news(self):
        await self._operator.news[self.name].get()


class Operator:
    """Has one place in its queue, which the test can hold while work arrives."""

    def __init__(self, pieces):
        self.pieces = pieces
        self.order = []
        self.news = {}
        self.queue = WorkQueue(QueueLimits(reconciliations=1, lease_seconds=HOUR))
        self.series = SeriesController(
            lambda body: ScriptedReconciler(body, self), OperatorTiming(), Backoff()
        )

    def busy(self):
        return self.queue.reconciliation(STORE, FIRST)

    def note(self, name, generation=1):
        self.news.setdefault(name, asyncio.Queue())
        meta = {"namespace": "default", "name": name, "uid": name, "generation": generation}
        self.series.note({"metadata": meta, "spec": {}, "status": {"observedGeneration": 1}})

    async def round_event(self, name, kind, status=None, **metadata):
        owner = {"kind": "AggregationSeries", "uid": name, "controller": True}
        metadata |= {"name": f"{name}-1", "ownerReferences": [owner]}
        body = {"metadata": metadata, "status": status or {}}
        await on_owned_round_event(type=kind, body=body, memo=SimpleNamespace(operator=self))

    async def queue_round(self, ready_in=0.0):
        async def reconcile():
            async with self.queue.reconciliation(STORE, time.monotonic() + ready_in):
                self.order.append("round")

        self._round = asyncio.create_task(reconcile())
        await settled()

    async def first(self, count):
        """Return the next work in order. It waits for turns of the event loop, not for time."""
        for _ in range(count):
            await settled()
        return self.order[:count]


async def settled():
    for _ in range(20):
        await asyncio.sleep(0)


def run(test, pieces=0):
    async def main():
        operator = Operator(pieces)
        await test(operator)
        await operator.series.shut_down()
        await settled()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())


def test_ready_round_goes_before_the_first_steps_of_unchanged_series():
    names = [f"series-{number}" for number in range(300)]

    async def test(operator):
        async with operator.busy():
            for name in names:
                operator.note(name)
                await operator.round_event(name, None)
            operator.note("edited", generation=2)
            await settled()
            await operator.queue_round()
        assert await operator.first(302) == ["edited", "round", *names]

    run(test)


def test_later_rounds_do_not_starve_a_first_step():
    async def test(operator):
        async with operator.busy():
            operator.note("old")
            await operator.queue_round(ready_in=HOUR)
        assert await operator.first(2) == ["old", "round"]

    run(test)


def test_housekeeping_continues_without_backoff():
    async def test(operator):
        operator.note("old")
        assert await operator.first(40) == ["old"] * 31

    run(test, pieces=30)


@pytest.mark.parametrize("news", [None, "edit", "round", "listing", "poll"])
def test_housekeeping_waits_behind_a_round_unless_its_series_has_news(news):
    async def test(operator):
        operator.note("old")
        await operator.first(1)
        async with operator.busy():
            await settled()
            operator.order.clear()
            await operator.queue_round(ready_in=HOUR)
            assert operator.queue.queued == 1, "housekeeping is no backlog"
            if news == "edit":
                operator.note("old", generation=2)
            elif news == "poll":
                operator.news["old"].put_nowait("a member has changed")
            elif news is not None:
                await operator.round_event("old", "MODIFIED" if news == "round" else None)
            await settled()
        assert await operator.first(2) == (["old", "round"] if news else ["round", "old"])

    run(test, pieces=1000)


@pytest.mark.parametrize(
    ("kind", "changes", "steps"),
    [
        ("MODIFIED", {"finalizers": ["cleanup"], "managedFields": [{}]}, 0),
        ("MODIFIED", {"status": {"output": {}}}, 1),
        ("MODIFIED", {"deletionTimestamp": "2026-01-01T00:00:00Z"}, 1),
        ("DELETED", {}, 1),
        (None, {}, 1),
    ],
)
def test_every_round_event_but_that_of_a_finalizer_costs_a_step(kind, changes, steps):
    async def test(operator):
        operator.note("old")
        await operator.round_event("old", "ADDED", resourceVersion="1")
        await operator.first(2)
        operator.order.clear()
        await operator.round_event("old", kind, resourceVersion="2", **changes)
        assert await operator.first(2) == ["old"] * steps

    run(test)
