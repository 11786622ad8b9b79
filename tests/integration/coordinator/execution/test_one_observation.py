"""An invocation that ends after a snapshot is neither retried nor failed until the next one."""

import asyncio
import dataclasses
import threading
from random import Random

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import (
    MANY_PARTS,
    NO_PAUSES,
    OUTPUT,
    Clock,
    assert_mean,
    make_round,
    run,
    spec,
    tensors,
    upload,
)
from support.sweeps import soak

from gradsharding._coordinator.execution.driver import make_dispatcher
from gradsharding._coordinator.platforms.base import FunctionFailed, Throttled, TimedOut
from gradsharding._coordinator.platforms.slots import Slots
from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Outcome, ReduceResult


def fill(bucket, count=3):
    updates = [(tensors(i), 10 + i) for i in range(count)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    return updates


class Gated(InlinePlatform):
    """Runs an invocation when its shard's gate opens. ``end`` is raised instead of responding."""

    def __init__(self, origin, shards=2, end=None):
        super().__init__(origin)
        self.gates = [asyncio.Event() for _ in range(shards)]
        self.end = end

    async def invoke(self, task, attempt):
        await self.gates[task.shard].wait()
        result = await super().invoke(task, attempt)
        if self.end is not None:
            raise self.end
        return result


class Stepped:
    """A round whose reconciliations, invocations and intents the test interleaves."""

    def __init__(self, bucket, platform, clock=None, pauses=NO_PAUSES, **changes):
        changes.setdefault("function_backoffLimit", 0)
        changes.setdefault("function_maxConcurrency", 2)
        self.round = make_round(bucket, wait=False, spec=spec(**changes), clock=clock)
        self.platform = platform
        self.dispatcher = make_dispatcher(self.round, platform, pauses=pauses)
        if clock is not None:
            self.dispatcher._clock = self.dispatcher._monotonic = clock
            self.dispatcher._log._clock = clock

    async def observe(self, intent=Intent.RUN):
        """Take a snapshot and reconcile, without following the step."""
        self.dispatcher.begin_reconciliation()
        calls = self.dispatcher.snapshot()
        return await asyncio.to_thread(self.round.reconcile, calls, intent), calls

    async def until_calls(self):
        while True:
            step, calls = await self.observe()
            await self.dispatcher.follow(step, calls)
            if step.missing:
                return

    async def until_ended(self, *shards):
        while self.dispatcher.snapshot().running & set(shards):
            await self.dispatcher.changed.wait()
            self.dispatcher.begin_reconciliation()

    async def to_the_end(self):
        while True:
            step, calls = await self.observe()
            if step.finished is not None:
                await self.dispatcher.stop()
                return step.finished
            await self.dispatcher.follow(step, calls)
            await self.dispatcher.wait(step.delay)


@pytest.mark.parametrize("limit", [0, 1, 3])
def test_invocation_ending_during_reconciliation_is_not_retried(bucket, limit):
    updates = fill(bucket)

    async def scenario():
        platform = Gated(bucket.origin)
        stepped = Stepped(bucket, platform, function_backoffLimit=limit)
        await stepped.until_calls()
        step, calls = await stepped.observe()
        assert sorted(step.missing) == [0, 1]
        platform.gates[0].set()
        await stepped.until_ended(0)
        await stepped.dispatcher.follow(step, calls)
        snapshot = stepped.dispatcher.snapshot()
        assert (snapshot.running, snapshot.given_up) == ({1}, {})
        platform.gates[1].set()
        return await stepped.to_the_end(), platform

    finished, platform = asyncio.run(scenario())
    assert finished.succeeded, finished
    assert sorted(task.shard for task in platform.tasks) == [0, 1]
    assert_mean(bucket, updates)


def test_invocation_ending_during_reconciliation_triggers_next(bucket):
    fill(bucket)

    async def scenario():
        platform = Gated(bucket.origin)
        stepped = Stepped(bucket, platform)
        await stepped.until_calls()
        step, calls = await stepped.observe()
        platform.gates[0].set()
        while 0 in stepped.dispatcher.snapshot().running:
            await asyncio.sleep(0)
        await stepped.dispatcher.follow(step, calls)
        await asyncio.wait_for(stepped.dispatcher.changed.wait(), 5.0)
        await stepped.dispatcher.stop()

    asyncio.run(scenario())


async def ended(stepped, shard):
    """Open a shard's gate and wait for its invocation to end."""
    stepped.platform.gates[shard].set()
    while shard in stepped.dispatcher.snapshot().running:
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("batch_results", [0.05, 60.0])
def test_nearby_successes_share_one_reconciliation(bucket, batch_results):
    """It starts when the last one ends, or shortly after the first."""
    fill(bucket)

    async def scenario():
        pauses = dataclasses.replace(NO_PAUSES, batch_results=batch_results)
        stepped = Stepped(bucket, Gated(bucket.origin), pauses=pauses)
        await stepped.until_calls()
        stepped.dispatcher.begin_reconciliation()
        await ended(stepped, 0)
        if batch_results > 1:
            assert not stepped.dispatcher.changed.is_set()
            await ended(stepped, 1)
        await asyncio.wait_for(stepped.dispatcher.changed.wait(), 5.0)
        assert stepped.dispatcher.snapshot().running == ({1} if batch_results < 1 else set())
        await stepped.dispatcher.stop()

    asyncio.run(scenario())


def test_failure_triggers_reconciliation_immediately(bucket):
    fill(bucket)

    async def scenario():
        pauses = dataclasses.replace(NO_PAUSES, batch_results=60.0)
        platform = Gated(bucket.origin, end=FunctionFailed("EOF"))
        stepped = Stepped(bucket, platform, pauses=pauses)
        await stepped.until_calls()
        stepped.dispatcher.begin_reconciliation()
        await ended(stepped, 0)
        assert stepped.dispatcher.changed.is_set()
        await stepped.dispatcher.stop()

    asyncio.run(scenario())


@pytest.mark.parametrize("end", [TimedOut("504"), FunctionFailed("EOF")])
def test_lost_response_of_last_attempt_is_resolved_from_record(bucket, end):
    """Both shards recorded their work. With one attempt each, only the records show that."""
    updates = fill(bucket)

    async def scenario():
        platform = Gated(bucket.origin, end=end)
        for gate in platform.gates:
            gate.set()
        return await Stepped(bucket, platform).to_the_end(), platform

    finished, platform = asyncio.run(scenario())
    assert finished.succeeded, finished
    assert len(platform.tasks) == 2
    assert_mean(bucket, updates)


def test_lost_response_after_partial_work_counts_as_progress(bucket):
    """Each invocation finishes one part and then fails."""
    updates = fill(bucket)

    class OnePart(InlinePlatform):
        async def invoke(self, task, attempt):
            await super().invoke(dataclasses.replace(task, parts=task.parts[:1]), attempt)
            raise FunctionFailed("exit status 1")

    one = spec(function_shards=1, function_backoffLimit=0)
    platform = OnePart(bucket.origin)
    assert run(make_round(bucket, wait=False, spec=one, tuning=MANY_PARTS), platform).succeeded
    assert len(platform.tasks) > 2
    assert_mean(bucket, updates)


def test_failure_in_old_revision_does_not_end_next(bucket):
    """Another process closed revision 1 while this one's last attempt failed."""
    fill(bucket)

    async def scenario():
        platform = Gated(bucket.origin, end=FunctionFailed("exit status 1"))
        stepped = Stepped(bucket, platform)
        await stepped.until_calls()
        bucket.delete(["round/updates/2.safetensors"])
        other = make_round(bucket, wait=False)
        snapshot = dataclasses.replace(
            stepped.dispatcher.snapshot(), running=frozenset(), source_gone={0: 2}, given_up={}
        )
        other.reconcile(snapshot)
        platform.gates[0].set()
        await stepped.until_ended(0)
        platform.end = None
        platform.gates[1].set()
        assert stepped.dispatcher.snapshot().given_up
        return await stepped.to_the_end()

    finished = asyncio.run(scenario())
    assert finished.succeeded, finished
    assert finished.document["plan"]["revision"] == 2


def test_rejected_parts_are_recomputed_after_only_attempt(store, bucket):
    updates = fill(bucket)
    spoiled = []

    def before(op, key):
        if op == "complete_upload" and not spoiled:
            (begun,) = store.content("federation").uploads.values()
            begun.parts[2] = [("0" * 32, begun.parts[2][0][1])]
            spoiled.append(True)

    store.before = before
    finished = run(
        make_round(bucket, wait=False, spec=spec(function_backoffLimit=0)),
        InlinePlatform(bucket.origin),
    )
    assert finished.succeeded, finished
    assert spoiled
    assert_mean(bucket, updates)


class Busy(InlinePlatform):
    """Throttles every invocation until ``free`` is set."""

    free = False

    async def invoke(self, task, attempt):
        if not self.free:
            raise Throttled()
        return await super().invoke(task, attempt)


@pytest.mark.parametrize("how", ["suspended", "store away"])
def test_suspension_and_outage_do_not_count_as_no_progress(bucket, how):
    fill(bucket)

    async def scenario():
        clock = Clock()
        platform = Busy(bucket.origin)
        stepped = Stepped(bucket, platform, clock)
        await stepped.until_calls()
        await stepped.until_ended(0, 1)
        if how == "suspended":
            for _ in range(400):
                clock.now += 5.0
                step, calls = await stepped.observe(Intent.SUSPEND)
                await stepped.dispatcher.follow(step, calls)
        else:
            clock.now += 2000.0
        platform.free = True
        return await stepped.to_the_end()

    assert asyncio.run(scenario()).succeeded


def test_queueing_does_not_count_as_no_progress(bucket):
    """Rounds in a namespace share a function, so a small one may wait behind large ones."""
    fill(bucket)

    async def scenario():
        clock = Clock()
        platform = InlinePlatform(bucket.origin)
        slots = Slots(1)
        platform.turn = slots.take
        stepped = Stepped(bucket, platform, clock)
        async with slots.take("another round"):
            await stepped.until_calls()
            while not stepped.dispatcher._admission.queueing:
                await asyncio.sleep(0)
            for _ in range(100):
                clock.now += 50.0
                step, calls = await stepped.observe()
                await stepped.dispatcher.follow(step, calls)
        return await stepped.to_the_end()

    assert asyncio.run(scenario()).succeeded


def test_queued_round_wakes_only_when_a_blocker_comes_or_goes(bucket):
    fill(bucket)

    async def scenario():
        platform = InlinePlatform(bucket.origin)
        slots = Slots(1)
        platform.turn = slots.take
        stepped = Stepped(bucket, platform)
        dispatcher = stepped.dispatcher
        woke = []
        async with slots.take("another round"):
            await stepped.until_calls()
            while not dispatcher.is_queued:
                await asyncio.sleep(0)
            for reason in ("Reducing", "FunctionsNotStarting", "Reducing"):
                dispatcher.begin_reconciliation()
                platform.trouble = (reason, "waiting")
                await dispatcher.wait(0)
                woke.append(dispatcher.changed.is_set())
            await dispatcher.stop()
        return woke

    assert asyncio.run(scenario()) == [False, True, True]


def test_progress_of_one_shard_prevents_failing_another(bucket):
    """Shard 0 waits a long time. Shard 1 finishes between two reconciliations, just in time."""
    fill(bucket)

    async def scenario():
        clock = Clock()
        platform = Gated(bucket.origin)
        stepped = Stepped(bucket, platform, clock)
        await stepped.until_calls()
        for _ in range(30):
            clock.now += 50.0
            step, calls = await stepped.observe()
            if clock.now > 1_000_000.0 + 300 + NO_PAUSES.busy:
                break
            await stepped.dispatcher.follow(step, calls)
        platform.gates[1].set()
        await stepped.until_ended(1)
        await stepped.dispatcher.follow(step, calls)
        assert stepped.dispatcher.snapshot().given_up == {}
        platform.gates[0].set()
        return await stepped.to_the_end()

    assert asyncio.run(scenario()).succeeded


def test_shard_without_record_runs_out_of_retries(bucket):
    fill(bucket)

    class Silent(InlinePlatform):
        async def invoke(self, task, attempt):
            self.tasks.append(task)
            return ReduceResult(task.round, task.revision, task.shard, task.plan, Outcome.DONE)

    platform = Silent(bucket.origin)
    finished = run(make_round(bucket, wait=False, spec=spec(function_backoffLimit=0)), platform)
    assert (finished.reason, len(platform.tasks)) == ("FunctionFailed", 2)


def test_prepare_failure_keeps_its_reason(bucket):
    fill(bucket)

    class Refusing(InlinePlatform):
        async def prepare(self, function):
            raise RoundFailed(Reason.RUNTIME_UNAVAILABLE, "no such platform here")

    finished = run(make_round(bucket, wait=False), Refusing(bucket.origin))
    assert finished.reason == "RuntimeUnavailable"
    for attempt in finished.document["attempts"]:
        assert attempt["started"] == attempt["finished"] > 1e9, (
            "it took no time, not that since 1970"
        )


class Lingering(InlinePlatform):
    """Records shard 0's work, but withholds its response until the test releases it."""

    def __init__(self, origin):
        super().__init__(origin)
        self.recorded, self.answer = asyncio.Event(), asyncio.Event()

    async def invoke(self, task, attempt):
        result = await super().invoke(task, attempt)
        if task.shard == 0:
            self.recorded.set()
            await self.answer.wait()
        return result


@pytest.mark.parametrize("comes", [True, False])
def test_pending_response_is_included_in_manifest(bucket, comes):
    """Only the response has the platform and billing. A lost one does not block the round."""
    updates = fill(bucket)

    async def scenario():
        platform = Lingering(bucket.origin)
        stepped = Stepped(bucket, platform)
        await stepped.until_calls()
        await platform.recorded.wait()
        await stepped.until_ended(1)
        while bucket.stat(OUTPUT) is None:
            step, calls = await stepped.observe()
            await stepped.dispatcher.follow(step, calls)
        step, calls = await stepped.observe()
        assert 0 in calls.running
        assert step.delay, "it is waited for"
        assert bucket.stat(OUTPUT + ".manifest.json") is None
        if comes:
            platform.answer.set()
        return await stepped.to_the_end()

    finished = asyncio.run(scenario())
    assert finished.succeeded
    platforms = {a["shard"]: a["platform"] for a in finished.document["attempts"]}
    assert platforms == {0: "inline" if comes else "", 1: "inline"}
    assert_mean(bucket, updates)


class Ends:
    """Counts started and ended invocations, so that a reconciliation can wait for one to end."""

    def __init__(self):
        self.begun = self.ended = 0
        self.changed = threading.Condition()

    def note(self, begun=0, ended=0):
        with self.changed:
            self.begun, self.ended = self.begun + begun, self.ended + ended
            self.changed.notify_all()

    def wait_for_one_more(self):
        """Wait until a running invocation ends. Return at once if none is running."""
        with self.changed:
            before = self.ended
            if self.begun > before:
                self.changed.wait_for(lambda: self.ended > before, 5.0)


class Noting(InlinePlatform):
    """Reports its invocations to ``Ends``."""

    def __init__(self, origin, ends):
        super().__init__(origin)
        self.ends = ends

    async def invoke(self, task, attempt):
        self.ends.note(begun=1)
        try:
            return await super().invoke(task, attempt)
        finally:
            self.ends.note(ended=1)


@pytest.mark.parametrize("runs", [20, soak(200)])
def test_each_shard_is_invoked_once_despite_races(store, runs):
    """Reconciliations pause after their listing until an invocation ends.

    A repeat would fail the round at a backoff limit of 0 or 1, and waste work at a higher one.
    """
    random, lingered = Random(12), 0
    for number in range(runs):
        bucket, ends = store.bucket(f"federation-{number}"), Ends()
        for i in range(8):
            upload(bucket, f"{i}.safetensors", tensors(i), 10 + i)
        platform = Noting(bucket.origin, ends)

        def after(op, key, ends=ends):
            nonlocal lingered
            if op == "list" and key.endswith(".round/uid-1/") and random.random() < 0.4:
                lingered += ends.begun > ends.ended
                ends.wait_for_one_more()

        store.after = after
        small = spec(function_shards=4, function_maxConcurrency=4, function_backoffLimit=number % 4)
        finished = run(make_round(bucket, wait=False, spec=small), platform)
        assert finished.succeeded, (number, finished)
        assert sorted(task.shard for task in platform.tasks) == list(
            range(len(finished.document["plan"]["shards"]))
        )
        del store.buckets[f"federation-{number}"]
    assert lingered > runs // 4
