"""The operator's background tasks and liveness measure, on a simulated clock."""

import asyncio

import pytest
from support.passing_time import PassingTime

from gradsharding.kube.operator import Operator
from gradsharding.kube.rounds.events import AttemptReporter
from gradsharding.kube.runtime.availability import RESPONSE_SECONDS, Availability, Backoff
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.series.controller import SeriesController


class Round:
    """The subset of RoundReconciler that Operator uses."""

    def __init__(self, reconcile_age=0.0, active=lambda: 0):
        self.reconcile_age, self._active, self.stopped = reconcile_age, active, 0
        self.is_writing = False
        self.blocker = None

    @property
    def active(self):
        return self._active()

    async def stop(self):
        self.stopped += 1

    def release(self):
        assert self.stopped


class Work:
    """A fake background job that counts its runs."""

    def __init__(self, error=None):
        self.done, self._error = 0, error

    async def once(self):
        self.done += 1
        if self._error is not None:
            raise self._error

    clear = once


def operator_of(time, reconcilers=(), **parts):
    async def check():
        """Report a usable API."""

    async def close_connections():
        """Do nothing."""

    made = {
        "metrics": Metrics(),
        "availability": Availability(check, "the cluster", None, time.monotonic, time.sleep),
        "reporter": AttemptReporter(),
        "late": Work(),
        "sweep": Work(),
        "make_reconciler": lambda body, guard: Round(),
        "reconcilers": dict(reconcilers),
        "series": SeriesController(lambda body: None, OperatorTiming(), Backoff()),
        "clock": time.monotonic,
        "monotonic": time.monotonic,
        "sleep": time.sleep,
        "timing": OperatorTiming(gauge=2.0, sweep=60.0),
        "close_connections": close_connections,
    }
    return Operator(**{**made, **parts})


def gauge(operator, name):
    return operator.metrics.registry.get_sample_value(f"gradsharding_{name}")


def test_active_invocations_are_sampled_every_two_seconds():
    class Observed(PassingTime):
        async def sleep(self, seconds):
            counted.append((self.now, gauge(operator, "invocations_active")))
            await super().sleep(seconds)

    time, counted = Observed(3600.0), []
    operator = operator_of(time, {"a": Round(active=lambda: 2), "b": Round()})
    operator.reconcilers["b"]._active = lambda: 5 if time.now >= 10.0 else 0
    time.run(operator.count_active())
    assert counted == [(2.0 * n, 2.0 if n < 5 else 7.0) for n in range(1801)]


def test_reconcile_age_is_maximum_over_rounds():
    operator = operator_of(PassingTime(0.0), {"a": Round(20.0), "b": Round(30.0)})
    operator.monotonic = lambda: 1000.0
    assert operator.reconcile_age() == 30.0


def test_reconcile_age_excludes_api_outage():
    time = PassingTime(0.0)
    operator = operator_of(time, {"a": Round(500.0)})
    time.now = 400.0
    operator.availability.record_error(OSError())
    assert operator.reconcile_age() == 0.0
    time.now = 450.0
    assert asyncio.run(operator.availability.poll())
    assert operator.reconcile_age() == 0.0
    time.now = 465.0
    assert operator.reconcile_age() == 15.0, "counted from the API's recovery"


def test_reconcile_age_excludes_retried_write():
    """A policy that rejects one round's status must not restart all the others."""
    time = PassingTime(0.0)
    operator = operator_of(time, {"a": Round(500.0)})
    time.now = 400.0
    operator.availability.record_retry(15.0)
    assert operator.reconcile_age() == 400.0, "the retried request may belong to another round"
    operator.reconcilers["a"].is_writing = True
    assert operator.reconcile_age() == 0.0
    time.now = 400.0 + 15.0 + RESPONSE_SECONDS
    assert operator.reconcile_age() > 400.0


def test_running_gauge_tracks_rounds():
    operator = operator_of(PassingTime(0.0))
    body = {"metadata": {"uid": "a"}}
    reconciler = operator.reconciler(body)
    assert operator.reconciler(body) is reconciler
    assert gauge(operator, "rounds_running") == 1.0
    asyncio.run(operator.forget("a"))
    asyncio.run(operator.forget("a"))
    assert (gauge(operator, "rounds_running"), reconciler.stopped) == (0.0, 1)


@pytest.mark.parametrize("error", [None, KeyError("a bug")])
def test_background_tasks_run_until_closed(error):
    """All three loops run; half a simulated hour gives thirty sweeps."""

    class Turns(PassingTime):
        """Track time per task, and block a task forever once it has slept for half an hour."""

        def __init__(self):
            super().__init__(0.0)
            self.passed = {}

        async def sleep(self, seconds):
            task = asyncio.current_task()
            self.passed[task] = self.passed.get(task, 0.0) + seconds
            if self.passed[task] > 1800.0:
                await asyncio.Event().wait()
            await asyncio.sleep(0)

    time = Turns()
    sweep, late = Work(error), Work()
    operator = operator_of(time, {"a": Round(active=lambda: 3)}, sweep=sweep, late=late)

    async def scenario():
        await operator.begin(0)
        while len(time.passed) < 3 or min(time.passed.values()) <= 1800.0:
            await asyncio.sleep(0)
        assert not any(task.done() for task in operator.tasks)
        await operator.close()
        return [task.cancelled() for task in operator.tasks]

    assert asyncio.run(scenario()) == [True] * 3
    assert (sweep.done, late.done) == (30, 30)
    assert gauge(operator, "invocations_active") == 3.0
    assert operator.reconcilers == {}
