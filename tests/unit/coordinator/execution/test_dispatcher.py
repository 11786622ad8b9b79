"""Rounds with failing invocations: retries, smaller reads, backoff and terminal failures."""

import asyncio
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import (
    MANY_PARTS,
    NO_PAUSES,
    OUTPUT,
    assert_mean,
    document,
    keys_under,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.execution.driver import RoundDriver, make_dispatcher
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    OutOfMemory,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding._coordinator.platforms.slots import Slots
from gradsharding._coordinator.rounds.state.step import Calls, Intent
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding.errors import RoundFailed, StoreRefused
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Outcome, ReduceResult


def fill(bucket, count=3):
    updates = [(tensors(i), 10 + i) for i in range(count)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    return updates


def scripted(bucket, *errors):
    """Return a platform whose first invocations raise these errors."""
    pending = list(errors)

    def script(task, number):
        if pending:
            raise pending.pop(0)

    return InlinePlatform(bucket.origin, script)


def test_out_of_memory_is_retried_with_less_and_the_same_bits(bucket):
    updates = fill(bucket)
    platform = scripted(bucket, *[OutOfMemory("killed", memory_cap="cgroup-v2")] * 2)
    assert run(make_round(bucket, wait=False, spec=spec(function_shards=1)), platform).succeeded
    assert_mean(bucket, updates)
    first, second, third = (task.tuning for task in platform.tasks)
    assert first.prefetch > second.prefetch > third.prefetch
    attempts = document(bucket)["attempts"]
    assert [a["outcome"] for a in attempts] == ["OutOfMemory", "OutOfMemory", "Done"]
    assert [a["memory_cap"] for a in attempts[:2]] == ["cgroup-v2", "cgroup-v2"]


def test_backoff_limit_ends_the_round(bucket):
    fill(bucket)
    platform = scripted(bucket, *[FunctionFailed("exit status 1")] * 9)
    finished = run(make_round(bucket, wait=False), platform)
    assert finished.reason == "FunctionFailed"
    assert "exit status 1" in finished.message
    assert len(finished.document["attempts"]) >= 3
    assert bucket.list_uploads(OUTPUT) == []


def test_lost_response_is_resolved_from_record(bucket):
    """The work was done and recorded, and only the response was lost."""
    updates = fill(bucket)

    class Forgetful(InlinePlatform):
        async def invoke(self, task, attempt):
            await super().invoke(task, attempt)
            raise TimedOut("504")

    platform = Forgetful(bucket.origin)
    assert run(make_round(bucket, wait=False), platform).succeeded
    assert [task.shard for task in platform.tasks] == [0, 1]
    assert_mean(bucket, updates)


def test_responses_without_record_do_not_loop(bucket):
    fill(bucket)

    class Silent(InlinePlatform):
        async def invoke(self, task, attempt):
            self.tasks.append(task)
            return ReduceResult(
                task.round,
                task.revision,
                task.shard,
                task.plan,
                Outcome.DONE,
                started=float(len(self.tasks)),
            )

    platform = Silent(bucket.origin)
    round_ = make_round(bucket, wait=False)
    finished = run(round_, platform)
    assert finished.reason == "FunctionFailed"
    assert "no record" in finished.message
    assert len(platform.tasks) <= 2 * round_.context.spec.function.backoff_limit


def test_partial_responses_count_as_progress(bucket):
    """Each invocation finishes one part, and there are more parts than backoffLimit."""
    updates = fill(bucket)

    class OnePart(InlinePlatform):
        async def invoke(self, task, attempt):
            rest = replace(task, parts=task.parts[:1])
            return await super().invoke(rest, attempt)

    platform = OnePart(bucket.origin)
    finished = run(
        make_round(
            bucket,
            wait=False,
            spec=spec(function_shards=1, function_backoffLimit=1),
            tuning=MANY_PARTS,
        ),
        platform,
    )
    assert finished.succeeded, finished
    assert len(platform.tasks) == finished.document["plan"]["parts"] > 2
    assert_mean(bucket, updates)


def test_platform_bug_is_a_failed_function(bucket):
    fill(bucket)
    finished = run(make_round(bucket, wait=False), scripted(bucket, *[KeyError("oops")] * 9))
    assert finished.reason == "FunctionFailed"
    assert "KeyError" in finished.message


def test_concurrency_is_bounded(bucket):
    fill(bucket)
    running, most = set(), []

    class Counting(InlinePlatform):
        async def invoke(self, task, attempt):
            running.add(task.shard)
            most.append(len(running))
            try:
                await asyncio.sleep(0.01)
                return await super().invoke(task, attempt)
            finally:
                running.discard(task.shard)

    round_ = make_round(bucket, wait=False, spec=spec(function_shards=4, function_maxConcurrency=2))
    assert run(round_, Counting(bucket.origin)).succeeded
    assert max(most) == 2


def test_no_progress_while_the_platform_is_busy_ends_the_round(bucket):
    fill(bucket)
    soon = replace(NO_PAUSES, busy=-300.0 + 0.2)
    throttled = scripted(bucket, *[Throttled(retry_after=0.0)] * 100_000)
    finished = run(make_round(bucket, wait=False), throttled, pauses=soon)
    assert finished.reason == "NoProgress"


def test_lasting_local_error_is_named_and_blames_no_function(bucket):
    """Step by step, as the operator drives a round."""
    fill(bucket)
    error = StoreRefused("the certificates cannot be read", "CaBundle")

    def unreadable():
        raise error

    soon = replace(NO_PAUSES, busy=-300.0 + 0.2)
    platform = InlinePlatform(bucket.origin)
    driver = RoundDriver(make_round(bucket, wait=False), platform, unreadable, pauses=soon)

    async def follow():
        while (finished := (await driver.step(Intent.RUN))[0].finished) is None:
            await asyncio.sleep(0.02)
        return finished

    finished = asyncio.run(asyncio.wait_for(follow(), 60))
    assert finished.reason == "NoProgress"
    assert str(error) in finished.message
    assert driver.dispatcher.snapshot().attempts == ()


def test_running_invocation_is_not_failed_for_no_progress(bucket):
    """This holds however long ago the first invocation was lost."""
    updates, steps = fill(bucket), []
    pauses = SimpleNamespace(**asdict(NO_PAUSES), before=NO_PAUSES.before)

    class Slow(InlinePlatform):
        async def invoke(self, task, attempt):
            if attempt == 1:
                raise Unreachable("the node went away")
            pauses.busy = -300.0  # offsets the function timeout, so no time is left
            steps.clear()
            while len(steps) < 5:
                await asyncio.sleep(0.01)
            return await super().invoke(task, attempt)

    often = Timing(ask_again=0.001, longest=0.02)
    round_ = make_round(bucket, wait=False, spec=spec(function_shards=1), timing=often)
    platform = Slow(bucket.origin)
    assert run(round_, platform, pauses=pauses, watch=lambda step, _: steps.append(step)).succeeded
    assert_mean(bucket, updates)


def test_signing_error_is_retried_and_recorded(bucket):
    fill(bucket)
    round_ = make_round(bucket, wait=False)

    async def scenario():
        dispatcher = make_dispatcher(round_, InlinePlatform(bucket.origin), pauses=NO_PAUSES)

        def refuse(*_):
            raise StoreRefused("the credentials have expired", "ExpiredToken")

        dispatcher._sign = refuse
        for _ in range(3):
            calls = dispatcher.snapshot()
            step = round_.reconcile(calls)
            if step.sizing is not None:
                await dispatcher.follow(step, calls)
                await dispatcher.changed.wait()
        await dispatcher.stop()
        return dispatcher

    assert str(asyncio.run(scenario()).store_error) == "the credentials have expired"


# Suspension, deletion and cancellation


def advance_until(round_, calls, intent, limit=20):
    for _ in range(limit):
        step = round_.reconcile(calls, intent)
        if step.finished is not None or step.delay:
            return step
    raise AssertionError("no end")


def test_suspended_round_makes_no_call(bucket):
    fill(bucket)
    round_ = make_round(bucket, wait=False)
    assert advance_until(round_, Calls(), Intent.SUSPEND).message == "suspended"
    assert keys_under(bucket, OUTPUT) == []
    step = advance_until(round_, Calls(), Intent.RUN)
    assert step.missing
    step = advance_until(round_, Calls(), Intent.SUSPEND)
    assert (step.message, dict(step.missing)) == ("suspended", {})
    assert run(round_, InlinePlatform(bucket.origin)).succeeded


def test_invocations_held_before_their_first_step_run_after_resuming(bucket):
    updates = fill(bucket)
    driver = RoundDriver(
        make_round(bucket, wait=False), InlinePlatform(bucket.origin), pauses=NO_PAUSES
    )

    async def scenario():
        while not driver.dispatcher.snapshot().running:
            await driver.step()
        await driver.step(Intent.SUSPEND)  # the event loop has not started the new tasks yet
        assert (driver.dispatcher.snapshot().running, driver.platform.tasks) == (frozenset(), [])
        return await driver.run()

    assert asyncio.run(scenario()).succeeded
    assert_mean(bucket, updates)


def test_deletion_leaves_nothing(bucket):
    fill(bucket)
    round_ = make_round(bucket, wait=False)
    assert advance_until(round_, Calls(), Intent.RUN).missing
    step = advance_until(round_, Calls(), Intent.DELETE)
    assert (step.finished.succeeded, step.finished.reason) == (False, "Deleted")
    assert keys_under(bucket, OUTPUT) == []
    assert bucket.list_uploads(OUTPUT) == []


def test_deletion_after_the_decision_to_complete_completes(bucket):
    updates = fill(bucket)
    round_ = make_round(bucket, wait=False)
    intents = [Intent.RUN]

    def watch(step, calls):
        if step.counts.shards and step.counts.shards_reported == step.counts.shards:
            intents[0] = Intent.DELETE

    finished = run(round_, InlinePlatform(bucket.origin), watch=watch, intent=lambda: intents[0])
    assert finished.reason == "Succeeded"
    assert_mean(bucket, updates)


def test_active_deadline(bucket):
    fill(bucket)
    round_ = make_round(bucket, wait=False, spec=spec(activeDeadlineSeconds=100))
    assert advance_until(round_, Calls(), Intent.RUN).missing
    round_.context.clock.now += 101
    step = advance_until(round_, Calls(), Intent.RUN)
    assert step.finished.reason == "DeadlineExceeded"
    assert bucket.list_uploads(OUTPUT) == []


def test_cancelled_round_resumes(bucket):
    """After Ctrl-C the records remain, and only the missing shards run again."""
    updates = fill(bucket)

    class Hanging(InlinePlatform):
        async def invoke(self, task, attempt):
            if task.shard == 1:
                await asyncio.Event().wait()
            return await super().invoke(task, attempt)

    async def interrupted():
        running = asyncio.create_task(RoundDriver(make_round(bucket, wait=False), platform).run())
        while not keys_under(bucket, OUTPUT + ".round/uid-1/1/shards/0/"):
            await asyncio.sleep(0.005)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running

    platform = Hanging(bucket.origin)
    asyncio.run(interrupted())
    second = InlinePlatform(bucket.origin)
    assert run(make_round(bucket, wait=False), second).succeeded
    assert [task.shard for task in second.tasks] == [1]
    assert_mean(bucket, updates)


def test_platform_may_raise_round_failed(bucket):
    fill(bucket)
    finished = run(
        make_round(bucket, wait=False),
        scripted(bucket, RoundFailed(Reason.RUNTIME_UNAVAILABLE, "no Knative here")),
    )
    assert (finished.reason, finished.message) == ("RuntimeUnavailable", "no Knative here")


def test_a_backoff_limit_of_zero_still_waits_for_a_busy_platform(bucket):
    fill(bucket)
    platform = scripted(bucket, Throttled(), OutOfMemory("killed"))
    assert run(
        make_round(bucket, wait=False, spec=spec(function_backoffLimit=0)), platform
    ).succeeded


class OneAtATime(InlinePlatform):
    """A platform whose rounds share one slot."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.slots, self.steps = Slots(1), []

    def turn(self, round_):
        return self.slots.take(round_)

    async def invoke(self, task, attempt):
        try:
            return await super().invoke(task, attempt)
        finally:
            self.steps.append("ended")


def test_task_is_signed_after_slot_is_acquired(bucket):
    """URLs are valid for one invocation, not for the time spent in the queue."""
    updates = fill(bucket)
    platform = OneAtATime(bucket.origin)
    driver = RoundDriver(
        make_round(
            bucket,
            wait=False,
            spec=spec(function_shards=3, function_maxConcurrency=3),
            tuning=MANY_PARTS,
        ),
        platform,
        pauses=NO_PAUSES,
    )
    sign = driver.dispatcher._sign

    def noting(*arguments):
        platform.steps.append("signed")
        return sign(*arguments)

    driver.dispatcher._sign = noting
    assert asyncio.run(driver.run()).succeeded
    assert_mean(bucket, updates)
    assert platform.steps == ["signed", "ended"] * 3


def test_unreachable_function_is_prepared_again(bucket):
    """It may have been deleted."""
    fill(bucket)
    prepared = []

    class Preparing(InlinePlatform):
        async def prepare(self, function):
            prepared.append(len(self.tasks))

    def script(task, number):
        if number == 1:
            raise Unreachable("404", prepare_anew=True)

    platform = Preparing(bucket.origin, script)
    assert run(make_round(bucket, wait=False, spec=spec(function_shards=1)), platform).succeeded
    assert prepared == [0, 1]
