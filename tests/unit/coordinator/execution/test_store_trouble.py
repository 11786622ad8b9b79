"""A round of a series waits for a store that its functions or its runner cannot use."""

import asyncio
from itertools import pairwise
from math import inf

import pytest
from support import sleep_clock
from support.inline_platform import InlinePlatform
from support.round_kit import NO_PAUSES, Clock, assert_mean, make_round, run, spec, tensors, upload

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.platforms.base import FunctionFailed, StoreFailed, TimedOut
from gradsharding._coordinator.rounds.state.step import RoundPhase
from gradsharding._shared.store import Completion
from gradsharding._shared.store.wire.error_mapping import WriteFailed
from gradsharding.errors import StoreNotWritable
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Outcome, ReduceResult, Refusal, UrlKind


@pytest.fixture(autouse=True)
def updates(bucket):
    delivered = [(tensors(seed), 10) for seed in range(2)]
    for number, (values, examples) in enumerate(delivered):
        upload(bucket, f"{number}.safetensors", values, examples)
    return delivered


class Trouble:
    """Runs a round whose invocations end as ``fail`` says for some seconds of a virtual clock."""

    def __init__(self, bucket, fail, seconds, awaits_store=True, clock=None, **changes):
        self.clock = clock or Clock(now=0.0)
        self.failed_at = []
        self.blockers = set()

        def script(task, number):
            if self.clock.now >= seconds:
                return None
            self.failed_at.append(self.clock.now)
            return fail(task, number)

        options = {"awaits_platform": True, "awaits_store": awaits_store, "spec": spec(**changes)}
        round_ = make_round(bucket, clock=self.clock, wait=False, **options)
        driver = RoundDriver(round_, InlinePlatform(bucket.origin, script), pauses=NO_PAUSES)
        self.finished = asyncio.run(self._run(driver))

    async def _run(self, driver):
        for _ in range(500):
            step, _ = await driver.step()
            if step.finished:
                await driver.stop()
                return step.finished
            if step.blocker and not step.missing:
                self.blockers.add(step.blocker)
                self.clock.now += step.delay
            elif step.phase is RoundPhase.COMPLETING:
                self.clock.now += 10
            else:
                await driver.wait(step.delay)
        raise AssertionError("the round does not end")


def full(_task, _number):
    raise StoreFailed("507")


def denied(url, code):
    def respond(task, _number):
        identity = (task.round, task.revision, task.shard, task.plan)
        return ReduceResult(*identity, Outcome.DENIED, refusal=Refusal(url, None, 403, code))

    return respond


def test_round_tests_the_store_with_single_invocations_until_the_repair(bucket, updates):
    trouble = Trouble(bucket, full, 1100)
    assert_mean(bucket, updates)
    assert {attempt["shard"] for attempt in trouble.finished.document["attempts"]} == {0, 1}
    ((reason, message),) = trouble.blockers
    assert reason is Reason.STORE_UNREACHABLE
    assert bucket.origin in message
    assert "507" in message
    tests = [0.0, *(time for time in trouble.failed_at if time)]
    assert [later - earlier for earlier, later in pairwise(tests)] == [30, 60, 120, 240, 300, 300]


def test_other_rounds_keep_their_backoff_limit(bucket):
    trouble = Trouble(bucket, full, inf, awaits_store=False, function_shards=1)
    assert trouble.finished.reason is Reason.FUNCTION_FAILED
    assert len(trouble.failed_at) == 3


def test_active_deadline_ends_the_wait(bucket):
    trouble = Trouble(bucket, full, inf, activeDeadlineSeconds=500)
    assert trouble.finished.reason is Reason.DEADLINE_EXCEEDED
    assert trouble.clock.now == 501


@pytest.mark.parametrize(
    ("error", "reason"),
    [(TimedOut(), Reason.FUNCTION_TIMED_OUT), (FunctionFailed(), Reason.FUNCTION_FAILED)],
)
def test_another_fault_fails_the_round_only_with_attempts_of_its_own(bucket, error, reason):
    def fail(_task, number):
        raise StoreFailed("503") if number == 1 else error

    trouble = Trouble(bucket, fail, inf, function_shards=1)
    assert trouble.finished.reason is reason
    assert trouble.failed_at == [0, 0, 0, 30, 30, 30]


@pytest.mark.parametrize(
    ("url", "code", "reason"),
    [
        (UrlKind.PART, "QuotaExceeded", Reason.SUCCEEDED),
        (UrlKind.RECORD, "AccessDenied", Reason.SUCCEEDED),
        (UrlKind.SOURCE, "ExpiredToken", Reason.SUCCEEDED),
        (UrlKind.SOURCE, "AccessDenied", Reason.STORE_DENIED),
    ],
)
def test_denial_holds_the_round_unless_an_update_may_cause_it(bucket, url, code, reason):
    assert Trouble(bucket, denied(url, code), 100).finished.reason is reason


@pytest.mark.parametrize("rejected", ["create_upload", "put_new", "complete_upload"])
def test_only_a_series_waits_for_its_own_writes(store, bucket, updates, rejected):
    clock = sleep_clock.Clock()
    steps = []

    def reject(operation, _key):
        if operation == rejected and len(clock.slept) < 12:
            raise StoreNotWritable("the store is full", "XMinioStorageFull")

    def drive(**options):
        round_ = make_round(bucket, wait=False)
        run(round_, InlinePlatform(bucket.origin), sleep=clock.sleep, **options)

    store.before = reject
    with pytest.raises(StoreNotWritable):
        drive()
    assert clock.slept == []
    drive(outage_seconds=inf, watch=lambda step, _calls: steps.append(step))
    assert (Reason.STORE_DENIED, "the store is full") in [step.blocker for step in steps]
    assert_mean(bucket, updates)


def test_failed_writes_are_reported_once(store, bucket, caplog):
    clock = sleep_clock.Clock()

    def reject(operation, _key):
        if operation == "create_upload" and len(clock.slept) < 3:
            raise WriteFailed("InternalError")

    store.before = reject
    round_ = make_round(bucket, wait=False)
    assert run(
        round_, InlinePlatform(bucket.origin), sleep=clock.sleep, outage_seconds=inf
    ).succeeded
    assert caplog.messages == ["waiting for the store: InternalError"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({}, Reason.SUCCEEDED),
        ({"activeDeadlineSeconds": 500}, Reason.UPLOAD_LOST),
        ({"awaits_store": False}, Reason.UPLOAD_LOST),
    ],
)
def test_series_outlasts_a_store_that_cannot_complete_uploads(bucket, options, reason):
    clock = Clock(now=0.0)
    complete = bucket.complete_upload
    bucket.complete_upload = lambda *args: (
        Completion.UNCLEAR if clock.now < 1000 else complete(*args)
    )
    trouble = Trouble(bucket, full, 0, clock=clock, **options)
    assert trouble.finished.reason is reason
    causes = [cause for cause, _ in trouble.blockers]
    assert causes == ([] if "awaits_store" in options else [Reason.STORE_UNREACHABLE])
