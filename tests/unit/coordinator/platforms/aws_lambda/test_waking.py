"""Wakes start enough instances, and never get in the way of a round."""

import asyncio
import base64
import json
import threading
from dataclasses import replace

import pytest
from support.inline_platform import InlinePlatform
from support.lambda_platform import FUNCTION, TASK
from support.round_kit import document, make_round, run, tensors, upload
from support.virtual_loop import VirtualLoop

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.aws_lambda.prices import measured_cost
from gradsharding._coordinator.platforms.aws_lambda.waking import (
    LONGEST_WAIT_SECONDS,
    REPEAT_SECONDS,
    WakeGate,
    hold_seconds,
)
from gradsharding._coordinator.platforms.base import Throttled
from gradsharding.errors import RoundFailed
from gradsharding_reducer.custom.check_documents import seconds_to_hold, wake_request
from gradsharding_reducer.entrypoints import aws_lambda
from gradsharding_reducer.task import Runtime

ROUND_TRIP = 0.02


class Account:
    """Runs each wake for ``seconds``, and throttles those beyond the quota. Time is virtual."""

    def __init__(self, seconds, quota=1000):
        self.clock = asyncio.get_running_loop().time
        self.gate = WakeGate(self.clock)
        self.seconds = seconds
        self.quota = quota
        self.sent = self.running = self.most = 0

    def send(self):
        self.sent += 1
        return asyncio.ensure_future(self.run(self.seconds))

    async def run(self, seconds):
        if self.running == self.quota:
            await asyncio.sleep(ROUND_TRIP)
            raise Throttled
        self.running += 1
        self.most = max(self.most, self.running)
        await asyncio.sleep(seconds)
        self.running -= 1

    async def wake(self, count, function="f"):
        await self.gate.wake(function, count, self.send)


def virtually(scenario):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


@pytest.mark.parametrize("count", [1, 16, 128])
def test_all_wakes_overlap_so_that_each_takes_its_own_instance(count):
    async def scenario():
        account = Account(seconds_to_hold(wake_request(hold_seconds(count))))
        await account.wake(count)
        await asyncio.sleep(5)
        assert account.most == count

    virtually(scenario)


def test_first_throttle_stops_this_wake_and_the_next_rounds():
    async def scenario():
        account = Account(0.5, quota=10)
        await account.wake(128)
        sent = account.sent
        assert 10 < sent < 20
        await asyncio.sleep(4 * REPEAT_SECONDS)
        await account.wake(128)
        assert account.sent == sent

    virtually(scenario)


def test_rounds_share_one_wake_at_a_time_and_one_per_interval():
    async def scenario():
        account = Account(0.5)
        await asyncio.gather(account.wake(8), account.wake(8), account.wake(8, "other"))
        await asyncio.sleep(1)
        await account.wake(8)
        assert account.sent == 8
        await asyncio.sleep(REPEAT_SECONDS)
        await account.wake(8)
        await asyncio.sleep(1)
        assert account.sent == 16

    virtually(scenario)


@pytest.mark.parametrize(("seconds", "delay"), [(0.5, 0.5), (900, LONGEST_WAIT_SECONDS)])
def test_work_ends_a_wake_and_waits_only_for_those_in_flight(seconds, delay):
    async def scenario():
        account = Account(seconds)
        waking = asyncio.create_task(account.wake(128))
        await asyncio.sleep(0.01)
        sent = account.sent
        arrived = account.clock()
        async with account.gate.working("another round's", lambda: None):
            assert account.clock() - arrived == pytest.approx(delay, abs=0.01)
            await waking
            await asyncio.sleep(1000)
            await account.wake(128)
        assert account.sent == sent

    virtually(scenario)


def test_slow_wakes_under_a_quota_delay_the_shards_only_by_their_own_length():
    cold_start = LONGEST_WAIT_SECONDS + 1
    shard_seconds = 5
    backoff = 0.5

    async def shard(account, platform):
        while True:
            try:
                async with platform.turn("round"):
                    return await account.run(shard_seconds)
            except Throttled:
                await asyncio.sleep(backoff)

    async def scenario():
        account = Account(cold_start, quota=10)
        platform = LambdaPlatform("f", wakes=account.gate)
        await account.wake(9)
        began = account.clock()
        await asyncio.gather(*(shard(account, platform) for _ in range(9)))
        assert account.clock() - began <= cold_start + shard_seconds

    virtually(scenario)


def test_function_holds_a_wake_and_responds_without_an_error(monkeypatch):
    slept = []
    monkeypatch.setattr("time.sleep", slept.append)
    for seconds in (0.25, 1e9):
        response = aws_lambda.handler(json.loads(wake_request(seconds)), None)
        assert response["is_available"] is False
    assert slept == [0.25, 1.0]


def test_platform_wakes_every_instance_and_notes_the_billed_time(fake):
    together = threading.Barrier(FUNCTION.at_once, timeout=60)
    log = base64.b64encode(b"REPORT RequestId: 1\tBilled Duration: 250 ms").decode()

    def respond(handler):
        together.wait()
        handler.send(200, b"{}", {"X-Amz-Log-Result": log})

    async def scenario():
        platform = LambdaPlatform("gradsharding-f")
        await platform.create_idle(FUNCTION)
        assert not fake.paths
        await platform.wake(FUNCTION)
        while len(platform.billed_wakes) < FUNCTION.at_once:
            await asyncio.sleep(0.01)
        await platform.release()
        return platform.billed_wakes

    fake.response = respond
    assert asyncio.run(scenario()) == [250] * FUNCTION.at_once


def test_function_that_cannot_run_the_round_is_not_woken(fake):
    async def scenario():
        platform = LambdaPlatform("gradsharding-f")
        with pytest.raises(RoundFailed):
            await platform.wake(replace(FUNCTION, memory_mib=1024))
        assert platform.trouble is None
        await platform.release()

    asyncio.run(scenario())
    assert not fake.bodies


@pytest.mark.parametrize("has_expired", [True, False])
def test_round_uses_credentials_that_were_renewed_after_its_wake(fake, monkeypatch, has_expired):
    """Those that still pass ``prepare`` after a long wait could expire before the last shard."""

    async def scenario():
        seconds = 3600 if has_expired else 0
        platform = LambdaPlatform("gradsharding-f", woken_client_seconds=seconds)
        await platform.wake(replace(FUNCTION, at_once=0))
        fake.expired_key = "x" if has_expired else None
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "renewed")
        await platform.prepare(FUNCTION)
        await platform.invoke(TASK, 1)
        await platform.release()

    asyncio.run(scenario())
    assert "Credential=renewed/" in fake.headers[-1]["Authorization"]


class Woken(InlinePlatform):
    billed_wakes = (250, 750)

    async def invoke(self, task, attempt):
        result = await super().invoke(task, attempt)
        return replace(result, runtime=Runtime("lambda", "id", "Lambda, 1024 MB", 2000))


def test_wakes_count_in_the_cost_but_not_as_attempts(bucket, store):
    for seed in range(2):
        upload(bucket, f"{seed}.safetensors", tensors(seed))
    run(make_round(bucket, wait=False, price=measured_cost), Woken(store.origin))
    manifest = document(bucket)
    cost = manifest["cost"]
    assert len(manifest["attempts"]) == 2
    assert (cost["calls"], cost["wakes"], cost["gb_seconds"]) == (4, 2, 5.0)
    assert cost["usd_x86_64"] > measured_cost(manifest)["usd_x86_64"]
