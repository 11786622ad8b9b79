"""Rounds with more shards than the account's concurrency quota."""

import asyncio
from collections import Counter

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import MANY_PARTS, assert_mean, make_round, run, spec, tensors, upload
from support.virtual_loop import VirtualLoop

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.aws_lambda.quota import ObservedQuota
from gradsharding._coordinator.platforms.base import FunctionFailed, Throttled

QUOTA = 10
SHARDS = 16


class NewAccount(InlinePlatform):
    """Throttles invocations beyond the quota. None ends before the surplus shards have retried."""

    def __init__(self, origin):
        super().__init__(origin)
        self._lambda = LambdaPlatform("gradsharding-reducer")
        self._running = 0
        self._turns = 0
        self._retried = asyncio.Event()

    def turn(self, round_):
        self._turns += 1
        if self._turns == SHARDS + (SHARDS - QUOTA):
            self._retried.set()
        return self._lambda.turn(round_)

    async def invoke(self, task, attempt):
        if self._running == QUOTA:
            raise Throttled("TooManyRequestsException", retry_after=0.0)
        self._running += 1
        try:
            await self._retried.wait()
            return await super().invoke(task, attempt)
        finally:
            self._running -= 1


def test_round_beyond_the_quota_is_throttled_once_per_surplus_shard():
    wanted = spec(function_shards=SHARDS, function_maxConcurrency=SHARDS, function_backoffLimit=1)
    updates = [(tensors(seed, 30_000), 10) for seed in range(3)]
    with MemoryStore(min_part=MANY_PARTS.min_part) as store:
        bucket = store.bucket("federation")
        for number, (values, examples) in enumerate(updates):
            upload(bucket, f"{number}.safetensors", values, examples)
        round_ = make_round(bucket, wait=False, spec=wanted, tuning=MANY_PARTS)
        finished = run(round_, NewAccount(store.origin))
        assert_mean(bucket, updates)
    outcomes = Counter(attempt["outcome"] for attempt in finished.document["attempts"])
    assert outcomes == {"Done": SHARDS, "Throttled": SHARDS - QUOTA}


async def fail(quota, error):
    with pytest.raises(type(error)):
        async with quota.take("round"):
            raise error


async def invoke(quota):
    async with quota.take("round"):
        pass


async def is_admitted_at_once(quota):
    invocation = asyncio.create_task(invoke(quota))
    await asyncio.sleep(0)
    return invocation.done()


@pytest.mark.parametrize(("error", "admitted"), [(Throttled(), False), (FunctionFailed(), True)])
def test_only_throttling_sets_a_limit(error, admitted):
    async def scenario():
        quota = ObservedQuota()
        async with quota.take("round"):
            await fail(quota, error)
            return await is_admitted_at_once(quota)

    assert asyncio.run(scenario()) is admitted


def test_throttling_without_a_running_invocation_sets_no_limit():
    async def scenario():
        quota = ObservedQuota()
        await fail(quota, Throttled())
        return await is_admitted_at_once(quota)

    assert asyncio.run(scenario())


def test_each_limit_expires_later_than_the_last_while_an_invocation_runs():
    async def scenario():
        clock = asyncio.get_running_loop().time
        quota = ObservedQuota()
        held = []
        async with quota.take("round"):
            for _ in range(4):
                await fail(quota, Throttled())
                began = clock()
                await invoke(quota)
                held.append(clock() - began)
                assert await is_admitted_at_once(quota)
        return held

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(scenario()) == pytest.approx([2, 8, 30, 30], abs=0.01)
