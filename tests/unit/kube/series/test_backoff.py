"""The delays after which a series retries an error."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from gradsharding._coordinator.series.stepping.step import RUNNING_SECONDS, Decision
from gradsharding.errors import StoreUnreachable
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.runtime.work_queue import QueueLimits, WorkQueue
from gradsharding.kube.series.api import Conflict
from gradsharding.kube.series.reconciler import SeriesReconciler

TIMING = OperatorTiming()
OUTAGE = [StoreUnreachable("the store is down")] * 6
BODY = {
    "metadata": {"namespace": "default", "name": "mnist", "uid": "1", "generation": 1},
    "spec": {},
}


class ScriptedReconciler(SeriesReconciler):
    """Each step raises or returns the next result."""

    def __init__(self, results):
        api = SimpleNamespace(
            rounds=lambda *_: asyncio.sleep(0, result=[]),
            series=lambda *_: asyncio.sleep(0, result=BODY),
        )
        settings = SimpleNamespace(common_labels={})
        queue = WorkQueue(QueueLimits())
        factory = SimpleNamespace(queue=queue, clock=time.time, settings=settings)
        super().__init__(BODY, api, factory, TIMING, None, None, None, None, None)
        self._results = iter(results)

    def _parse(self, body):
        return SimpleNamespace(suspend=False, last_round=3)

    async def _advance(self, spec, body, owned):
        result = next(self._results)
        if isinstance(result, Exception):
            raise result
        return result

    async def _fill_secrets(self, spec, body):
        pass

    async def _write_status(self, body, position):
        pass


def delays_after(results):
    async def main():
        reconciler = ScriptedReconciler(results)
        return [await reconciler.step() for _ in results]

    return asyncio.run(main())


def test_backoff_starts_afresh_after_a_good_step():
    delays = delays_after([*OUTAGE, Decision(None, RUNNING_SECONDS), *OUTAGE])
    first_outage = delays[: len(OUTAGE)]
    assert first_outage[0] == TIMING.error_retry
    assert first_outage[-1] == TIMING.error_retry_max
    assert delays[-len(OUTAGE) :] == first_outage


@pytest.mark.parametrize("interruption", [Conflict(), Decision(None, 0.0)])
def test_step_that_must_be_repeated_keeps_the_backoff(interruption):
    assert delays_after([*OUTAGE, interruption, *OUTAGE[:1]])[-1] == TIMING.error_retry_max
