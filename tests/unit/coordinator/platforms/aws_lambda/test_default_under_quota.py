"""The wide default beside the limit of 16, in accounts of several sizes. Time is virtual."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from support.round_kit import spec
from support.sliced_rounds import ON_LAMBDA, is_slice
from support.virtual_loop import VirtualLoop

from gradsharding._coordinator.execution.dispatcher import Dispatcher
from gradsharding._coordinator.execution.functions import with_default_concurrency
from gradsharding._coordinator.execution.retries import Limits, Pauses
from gradsharding._coordinator.execution.slices import Slicer
from gradsharding._coordinator.execution.stragglers import input_bytes
from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.planner import plan_before_updates
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.aws_lambda.waking import (
    QUOTA_SECONDS,
    WakeGate,
    hold_seconds,
)
from gradsharding._coordinator.platforms.base import Throttled
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding_reducer.task import Outcome, PartResult, ReduceResult

FUNCTION = "gradsharding-test"
MB = 1_000_000
RESNET = 44_726_568
S3 = SimpleNamespace(origin="https://federation.s3.us-east-1.amazonaws.com")

# About the times of functions of 256 MiB under emulated limits.
ROUND_TRIP = 0.03
COLD_START = 0.4
SECONDS_PER_CALL = 0.15
SECONDS_PER_SOURCE = 0.012
BYTES_PER_SECOND = 75 * MB
COORDINATOR_SECONDS = 1.0
RECONCILIATION_SECONDS = 0.05


class Account:
    """Runs ``quota`` functions at once, and one runner that invokes them."""

    def __init__(self, quota):
        self.clock = asyncio.get_running_loop().time
        self.gate = WakeGate(self.clock)
        self.quota = quota
        self.running = self.warm = 0
        self.counts = Counter()
        self.slowdown = 1
        self.shard_bytes = 0

    async def run(self, kind, seconds):
        if self.running >= self.quota:
            await asyncio.sleep(ROUND_TRIP)
            raise Throttled
        self.counts[kind] += 1
        self.running += 1
        is_cold = self.running > self.warm
        self.warm += is_cold
        await asyncio.sleep(ROUND_TRIP + is_cold * COLD_START + self.slowdown * seconds)
        self.running -= 1


class Timed(LambdaPlatform):
    """The real platform's gate and quota, without its requests."""

    def __init__(self, account):
        super().__init__(FUNCTION, wakes=account.gate)
        self.account = account
        self.done = set()

    async def prepare(self, function):
        pass

    def _start_wake(self, count):
        return asyncio.ensure_future(self.account.run("wakes", hold_seconds(count)))

    def pack(self, task):
        return task

    async def invoke(self, task, attempt):
        moved = input_bytes(task) + task.parts[-1].end - task.parts[0].start
        seconds = SECONDS_PER_CALL + len(task.sources) * SECONDS_PER_SOURCE
        await self.account.run(
            "slices" if is_slice(task) else "shards", seconds + moved / BYTES_PER_SECOND
        )
        if not is_slice(task):
            self.done.add(task.shard)
            self.account.shard_bytes += input_bytes(task)
        part = PartResult(0, 1, 0, "etag", "0" * 64)
        return ReduceResult(task.round, 1, task.shard, task.plan, Outcome.DONE, parts=(part,))


async def seconds_of_round(account, bucket, size, updates, limit=None):
    platform = Timed(account)
    wanted = spec(function=ON_LAMBDA | {"maxConcurrency": limit})
    wanted = with_default_concurrency(wanted, S3, platform.capabilities)
    function = wanted.function
    layout = TensorLayout.of([("weight", "F32", (size // 4,))])
    plan = replace(plan_before_updates(wanted, layout, None, updates), upload="upload")
    build = TaskBuilder(Keys("model", "uid"), bucket, bucket, function.timeout_seconds, 0.0)
    limits = Limits(function.memory_mib, function.timeout_seconds, 1, function.concurrency)
    slicer = Slicer(platform, build, function, DEFAULT, limits.pauses)
    dispatcher = Dispatcher(platform, lambda _plan: None, build, limits, account.clock, slicer)
    account.warm = 0
    began = account.clock()
    while len(platform.done) < len(plan.shards):
        dispatcher.begin_reconciliation()
        calls = dispatcher.snapshot()
        assert not calls.given_up
        shards = set(range(len(plan.shards))) - platform.done
        await asyncio.sleep(RECONCILIATION_SECONDS)
        missing = {shard: plan.shard_parts(shard) for shard in shards}
        dispatcher.want(plan, "digest", missing, plan.sizing, ends=calls.ends)
        await dispatcher.wait(30)
    await platform.release()
    return account.clock() - began + COORDINATOR_SECONDS


def virtually(scenario):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


@pytest.mark.parametrize("quota", [10, 30])
@pytest.mark.parametrize(
    ("size", "updates"),
    [
        (4 * MB, 200),
        (RESNET, 20),
        (RESNET, 200),
        (110 * MB, 20),
        (110 * MB, 200),
        (537 * MB, 20),
        (640 * MB, 2),
        (5369 * MB, 20),
    ],
)
def test_first_round_in_a_small_account_is_about_as_fast_as_with_16(bucket, size, updates, quota):
    async def scenario():
        narrow = await seconds_of_round(Account(quota), bucket, size, updates, limit=16)
        default = await seconds_of_round(Account(quota), bucket, size, updates)
        assert default <= 1.2 * narrow

    virtually(scenario)


@pytest.mark.parametrize("pause", [0, 780])
def test_throttle_does_not_narrow_the_next_plan(bucket, pause):
    async def scenario():
        undisturbed = await seconds_of_round(Account(quota=1000), bucket, 5369 * MB, 20)
        account = Account(quota=10)
        await seconds_of_round(account, bucket, 537 * MB, 20)
        await asyncio.sleep(pause)
        account.quota = 1000
        account.counts.clear()
        assert await seconds_of_round(account, bucket, 5369 * MB, 20) < 1.01 * undisturbed
        assert account.counts == Counter(shards=128)

    virtually(scenario)


def test_rejected_wake_does_not_narrow_the_next_plan(bucket):
    async def scenario():
        account = Account(quota=0)
        await account.gate.wake(FUNCTION, 128, partial(Timed(account)._start_wake, 128))
        await asyncio.sleep(1)
        account.quota = 1000
        await seconds_of_round(account, bucket, 5369 * MB, 20)
        assert account.counts == Counter(shards=128)

    virtually(scenario)


def test_small_round_beside_wide_ones_does_not_narrow_the_next_plan(bucket):
    async def scenario():
        account = Account(quota=256)
        sizes = (5369 * MB, 5369 * MB, 5369 * MB, RESNET)
        await asyncio.gather(*(seconds_of_round(account, bucket, size, 20) for size in sizes))
        account.counts.clear()
        await seconds_of_round(account, bucket, 5369 * MB, 20)
        assert account.counts == Counter(shards=128)

    virtually(scenario)


def test_round_recovers_soon_after_a_brief_throttle(bucket):
    async def scenario():
        undisturbed = await seconds_of_round(Account(quota=1000), bucket, 537 * MB, 20)
        account = Account(quota=1)
        asyncio.get_running_loop().call_later(2, setattr, account, "quota", 1000)
        assert await seconds_of_round(account, bucket, 537 * MB, 20) < undisturbed + 4

    virtually(scenario)


def test_runner_probes_a_large_quota_only_once(bucket):
    async def scenario():
        account = Account(quota=1000)
        for wakes in (52, 0):
            account.counts.clear()
            await seconds_of_round(account, bucket, RESNET, 200)
            assert account.counts == Counter(wakes=wakes, slices=52, shards=9)
            await asyncio.sleep(60)

    virtually(scenario)


@pytest.mark.parametrize(("pause", "wakes", "slices"), [(0, 0, 0), (QUOTA_SECONDS, 52, 52)])
def test_throttle_limits_slices_only_for_seconds(bucket, pause, wakes, slices):
    async def scenario():
        account = Account(quota=1000)
        account.gate.note_throttled(FUNCTION, 10)
        await asyncio.sleep(pause)
        await seconds_of_round(account, bucket, RESNET, 200)
        assert account.counts == Counter(wakes=wakes, slices=slices, shards=9)

    virtually(scenario)


@pytest.mark.parametrize("working", [0, 1])
def test_runner_probes_a_small_quota_also_beside_another_round(bucket, working):
    async def scenario():
        account = Account(quota=10)
        async with AsyncExitStack() as stack:
            if working:
                await stack.enter_async_context(Timed(account).turn("other"))
                account.running += 1
            await seconds_of_round(account, bucket, RESNET, 200)
        assert account.counts == Counter(wakes=10 - working, shards=9)

    virtually(scenario)


def test_own_limit_is_neither_probed_nor_lowered(bucket):
    async def scenario():
        account = Account(quota=1000)
        account.gate.note_throttled(FUNCTION, 0)
        await seconds_of_round(account, bucket, RESNET, 200, limit=128)
        assert account.counts == Counter(slices=52, shards=9)

    virtually(scenario)


@pytest.mark.slow
def test_quota_of_1_keeps_every_slice_for_as_long_as_they_make_progress(bucket):
    async def scenario():
        account = Account(quota=1)
        account.slowdown = 10
        seconds = await seconds_of_round(account, bucket, RESNET, 200, limit=128)
        assert seconds > 2 * (300 + Pauses().busy)
        assert account.counts == Counter(slices=52, shards=9)
        assert account.shard_bytes < 2 * RESNET  # all of them only joined

    virtually(scenario)
