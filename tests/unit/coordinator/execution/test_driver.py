"""The driver's handling of store outages and cancelled reconciliations."""

import asyncio
import threading
from dataclasses import replace

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import NO_PAUSES, assert_mean, make_round, run, spec, tensors, upload
from support.sleep_clock import Clock

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.execution.store_retries import STORE_TRIES
from gradsharding._coordinator.rounds.state.step import Intent, RoundPhase
from gradsharding.errors import StoreRefused, StoreUnreachable


def fill(bucket):
    updates = [(tensors(i), 10 + i) for i in range(3)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    return updates


def run_with(store, bucket, away):
    """Fail ``away`` reconciliations after the first. Return the result and the sleeps."""
    clock, passes = Clock(), 0

    def before(op, key):
        if 1 < passes <= 1 + away:
            raise StoreUnreachable("away for a moment")

    round_ = make_round(bucket, wait=False)
    reconcile = round_.reconcile

    def counted(calls, intent):
        nonlocal passes
        passes += 1
        return reconcile(calls, intent)

    round_.reconcile = counted
    store.before = before
    driver = RoundDriver(round_, InlinePlatform(bucket.origin), pauses=NO_PAUSES, sleep=clock.sleep)
    try:
        return asyncio.run(driver.run()), clock.slept
    finally:
        store.before = lambda op, key: None


def test_survives_two_minute_store_outage(store, bucket):
    updates = fill(bucket)
    finished, slept = run_with(store, bucket, STORE_TRIES)
    assert finished.succeeded
    assert slept == [1, 2, 4, 8, 16, 30, 30, 30]
    assert_mean(bucket, updates)


def test_longer_store_outage_ends_run(store, bucket):
    fill(bucket)
    with pytest.raises(StoreUnreachable):
        run_with(store, bucket, STORE_TRIES + 1)


def test_initially_unreachable_store_fails_immediately(store, bucket):
    clock = Clock()

    def away(op, key):
        raise StoreUnreachable("no connection")

    store.before = away
    driver = RoundDriver(make_round(bucket), InlinePlatform(bucket.origin), sleep=clock.sleep)
    with pytest.raises(StoreUnreachable):
        asyncio.run(driver.run())
    assert clock.slept == []


def test_next_step_waits_for_cancelled_reconciliation(bucket):
    """Two threads in one Round would corrupt its state."""
    fill(bucket)
    gate, reached, inside = threading.Event(), threading.Event(), []
    round_ = make_round(bucket)
    reconcile = round_.reconcile

    def gated(calls, intent):
        inside.append(intent)
        reached.set()
        assert gate.wait(30)
        return reconcile(calls, intent)

    async def scenario():
        round_.reconcile = gated
        driver = RoundDriver(round_, InlinePlatform(bucket.origin))
        first = asyncio.ensure_future(driver.step(Intent.RUN))
        await asyncio.to_thread(reached.wait, 30)
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        assert driver.is_reconciling
        threads = set(threading.enumerate())
        second = asyncio.ensure_future(driver.step(Intent.SUSPEND))
        for _ in range(20):
            await asyncio.sleep(0)
        assert set(threading.enumerate()) <= threads, "the second pass has not begun"
        gate.set()
        step, _ = await second
        assert inside == [Intent.RUN, Intent.SUSPEND]
        await driver.stop()
        return step

    assert asyncio.run(scenario()).phase is RoundPhase.COLLECTING


@pytest.mark.parametrize("outside", [False, True])
def test_external_functions_use_public_endpoint(store, bucket, outside):
    public = store.origin.replace("127.0.0.1", "localhost")
    reached = public if outside else store.origin
    platform = InlinePlatform(reached)
    platform.capabilities = replace(platform.capabilities, outside=outside)
    fill(bucket)
    round_ = make_round(bucket, wait=False, spec=spec(store={"publicEndpoint": public}))
    assert run(round_, platform).succeeded
    assert all(task.record_url.startswith(reached) for task in platform.tasks)


def test_local_error_ends_the_run_and_leaves_the_round_resumable(bucket):
    updates = fill(bucket)
    platform = InlinePlatform(bucket.origin)

    def unreadable():
        raise StoreRefused("the certificates cannot be read", "CaBundle")

    driver = RoundDriver(make_round(bucket, wait=False), platform, unreadable, pauses=NO_PAUSES)
    with pytest.raises(StoreRefused) as raised:
        asyncio.run(driver.run())
    assert (raised.value.code, driver.dispatcher.snapshot().attempts) == ("CaBundle", ())

    resumed = RoundDriver(make_round(bucket, wait=False), platform, pauses=NO_PAUSES)
    assert asyncio.run(resumed.run()).succeeded
    assert_mean(bucket, updates)
