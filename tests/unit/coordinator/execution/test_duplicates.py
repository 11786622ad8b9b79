"""A slow shard's second invocation: when it starts, which one counts, and what the loser leaves."""

import asyncio
import uuid
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from support import clipped_rounds, memory_front
from support.inline_platform import InlinePlatform
from support.round_kit import (
    NO_PAUSES,
    OUTPUT,
    Clock,
    assert_mean,
    document,
    keys_under,
    make_round,
    output_tensors,
    run,
    spec,
    tensors,
    upload,
)
from support.secure_kit import make_roster
from support.secure_rounds import Coordinator, Sites, secure_spec
from support.virtual_loop import VirtualLoop

from gradsharding._coordinator.execution.dispatcher import Dispatcher
from gradsharding._coordinator.execution.driver import make_dispatcher
from gradsharding._coordinator.execution.retries import Limits
from gradsharding._coordinator.platforms.aws_lambda.prices import measured_cost
from gradsharding._coordinator.platforms.base import FunctionFailed, OutOfMemory, Throttled
from gradsharding._coordinator.platforms.slots import Slots
from gradsharding._coordinator.rounds.rules.cleanup import remove_late
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase, Step
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import Outcome, ReduceResult

SHARDS = 4
SLOW = SHARDS - 1
WIDE = {"function_shards": SHARDS, "function_maxConcurrency": SHARDS}


def fill(bucket):
    updates = [(tensors(i, 30_000), 10 + i) for i in range(3)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    return updates


# The dispatcher on a virtual clock


class Timed(InlinePlatform):
    """``script`` maps (shard, attempt) to seconds and an end. Others are done in ``usual``."""

    stops_on_cancel = True

    def __init__(self, origin, script, usual=20, slots=100):
        super().__init__(origin)
        self.script = script
        self.usual = usual
        self.slots = Slots(slots)
        self.starts = {}

    def has_spare_capacity(self, seconds):
        return self.slots.has_spare

    def turn(self, round_):
        return self.slots.take(round_)

    async def invoke(self, task, attempt):
        clock = asyncio.get_running_loop().time
        started = self.starts[task.shard, attempt] = clock()
        seconds, end = self.script.get((task.shard, attempt), (self.usual, Outcome.DONE))
        await asyncio.sleep(seconds)
        if isinstance(end, Exception):
            raise end
        identity = (task.round, task.revision, task.shard, task.plan)
        return ReduceResult(*identity, end, started=started, finished=clock())


@asynccontextmanager
async def nothing(dispatcher):
    yield


def dispatch(bucket, platform, meanwhile=nothing, **limits):
    """Request all shards once. Return the seconds taken, and the dispatcher's last snapshot."""
    fill(bucket)
    round_ = make_round(bucket, wait=False, spec=spec(**WIDE))
    while not (step := round_.reconcile(Calls())).missing:
        pass
    real = make_dispatcher(round_, platform)
    limits = replace(Limits(128, 900, backoff_limit=1, max_concurrency=SHARDS), **limits)

    async def scenario():
        clock = asyncio.get_running_loop().time
        begun = clock()
        dispatcher = Dispatcher(platform, real.function, real._sign, limits, clock)
        await dispatcher.follow(step, Calls())
        async with meanwhile(dispatcher):
            while dispatcher.snapshot().running:
                await asyncio.sleep(0.125)
        assert platform.slots.in_use == 0
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return clock() - begun, dispatcher.snapshot()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(scenario())


def outcomes(calls, shard=SLOW):
    attempts = sorted(calls.attempts, key=lambda attempt: attempt.started)
    return [attempt.outcome for attempt in attempts if attempt.shard == shard]


STRAGGLES = {(SLOW, 1): (200, Outcome.DONE)}


@pytest.mark.parametrize("usual", [12, 15, 60])
def test_tenfold_slowdown_costs_little_more_than_double(bucket, usual):
    platform = Timed(bucket.origin, {(SLOW, 1): (10 * usual, Outcome.DONE)}, usual)
    seconds, calls = dispatch(bucket, platform)
    assert seconds / usual == pytest.approx(2.25, abs=0.1)
    assert outcomes(calls) == ["Superseded", "Done"]
    assert len(calls.attempts) == SHARDS + 1


def test_duplicate_has_urls_for_its_whole_timeout(store, bucket):
    class Expiring(Timed):
        async def invoke(self, task, attempt):
            result = await super().invoke(task, attempt)
            urls = [task.record_url, task.parts[0].url, task.sources[0].objects[0].url]
            return (
                result if all(map(store.claims, urls)) else replace(result, outcome=Outcome.DENIED)
            )

        async def prepare(self, function):
            store.now = asyncio.get_running_loop().time

    # The duplicate starts after three quarters of the timeout, and needs over half of another.
    timeout = spec().function.timeout_seconds
    script = {(SLOW, 1): (timeout, FunctionFailed("timeout"))}
    _, calls = dispatch(bucket, Expiring(bucket.origin, script, usual=0.6 * timeout))
    assert outcomes(calls) == ["FunctionFailed", "Done"]


def test_original_can_still_win(bucket):
    seconds, calls = dispatch(bucket, Timed(bucket.origin, {(SLOW, 1): (30, Outcome.DONE)}))
    assert seconds == pytest.approx(30, abs=0.5)
    assert outcomes(calls) == ["Done", "Superseded"]


@pytest.mark.parametrize(
    "end", [FunctionFailed("crash"), OutOfMemory(), Throttled(), KeyError(), Outcome.SOURCE_GONE]
)
def test_failed_duplicate_does_not_count_and_is_not_repeated(bucket, end):
    _, calls = dispatch(bucket, Timed(bucket.origin, STRAGGLES | {(SLOW, 2): (1, end)}))
    assert (calls.given_up, calls.source_gone) == ({}, {})
    failed, done = (attempt for attempt in calls.attempts if attempt.shard == SLOW)
    assert done.outcome == "Done"
    assert failed.finished - failed.started == 1


@pytest.mark.parametrize("end", [FunctionFailed("crash"), Outcome.PARTIAL])
def test_duplicate_outlives_an_unfinished_original(bucket, end):
    _, calls = dispatch(bucket, Timed(bucket.origin, {(SLOW, 1): (30, end)}))
    assert calls.given_up == {}
    assert outcomes(calls)[1] == "Done"


def test_original_failure_counts_if_both_fail(bucket):
    script = {(SLOW, 1): (30, FunctionFailed("first")), (SLOW, 2): (9, FunctionFailed("second"))}
    _, calls = dispatch(bucket, Timed(bucket.origin, script))
    assert "first" in str(calls.given_up[SLOW].why)
    assert outcomes(calls) == ["FunctionFailed"] * 2


@pytest.mark.parametrize(("concurrency", "slots"), [(3, 100), (SHARDS, 3)])
def test_later_wave_is_not_duplicated(bucket, concurrency, slots):
    platform = Timed(bucket.origin, {}, slots=slots)
    seconds, calls = dispatch(bucket, platform, max_concurrency=concurrency)
    assert seconds == pytest.approx(40, abs=0.5)
    assert len(calls.attempts) == SHARDS


def test_short_round_is_not_duplicated(bucket):
    _, calls = dispatch(bucket, Timed(bucket.origin, {(SLOW, 1): (14, Outcome.DONE)}, usual=0.1))
    assert outcomes(calls) == ["Done"]


def test_duplicate_stays_within_max_concurrency(bucket):
    _, calls = dispatch(bucket, Timed(bucket.origin, STRAGGLES), max_concurrency=1)
    assert outcomes(calls) == ["Done"]


def test_duplicate_lets_other_rounds_go_first(bucket):
    platform = Timed(bucket.origin, STRAGGLES, slots=SHARDS)

    async def other_round():
        await asyncio.sleep(1)
        async with platform.turn("other"):
            await asyncio.sleep(30)

    @asynccontextmanager
    async def busy(dispatcher):
        others = asyncio.gather(*(other_round() for _ in range(6)))
        yield
        await others

    dispatch(bucket, platform, busy)
    # The three free slots serve the other round twice, from the time when they become free.
    assert platform.starts[SLOW, 2] - platform.starts[SLOW, 1] == pytest.approx(80, abs=0.5)


def test_suspended_round_starts_no_duplicate(bucket):
    @asynccontextmanager
    async def suspend(dispatcher):
        await asyncio.sleep(1)
        dispatcher.cancel_queued()
        yield

    _, calls = dispatch(bucket, Timed(bucket.origin, STRAGGLES), suspend)
    assert outcomes(calls) == ["Done"]


def test_nothing_is_duplicated_once_etags_turn_out_to_change(bucket):
    @asynccontextmanager
    async def encrypted(dispatcher):
        await asyncio.sleep(21)
        await dispatcher.follow(Step(RoundPhase.REDUCING, may_duplicate=False), Calls())
        yield

    _, calls = dispatch(bucket, Timed(bucket.origin, STRAGGLES), encrypted)
    assert outcomes(calls) == ["Done"]


def test_stop_ends_both_invocations(bucket):
    @asynccontextmanager
    async def stop(dispatcher):
        await asyncio.sleep(30)
        await dispatcher.stop()
        yield

    platform = Timed(bucket.origin, STRAGGLES)
    seconds, _ = dispatch(bucket, platform, stop)
    assert (SLOW, 2) in platform.starts
    assert seconds == pytest.approx(30)


@pytest.mark.parametrize(("is_swept", "invocations"), [(False, 1), (True, 2)])
def test_unstoppable_function_is_duplicated_only_with_a_sweep(bucket, is_swept, invocations):
    platform = Timed(bucket.origin, STRAGGLES)
    platform.stops_on_cancel = False
    _, calls = dispatch(bucket, platform, sweeps_late_writes=is_swept)
    assert len(outcomes(calls)) == invocations


# Real reducers, and a loser that cannot be stopped

EAGER = replace(NO_PAUSES, straggler_floor=0.0, straggler_poll=0.01)


@pytest.fixture
def kms(monkeypatch):
    """Give every uploaded part a new ETag. Records keep theirs, so shards are still duplicated."""

    def put_part(self, content, claims, body):
        begun = content.upload(claims["upload"], claims["key"])
        if begun is None:
            return {"status": 404, "error": "NoSuchUpload"}
        etag = uuid.uuid4().hex
        begun.parts[claims["number"]] = [(etag, body)]
        headers = {"ETag": f'"{etag}"', "x-amz-server-side-encryption": "aws:kms"}
        return {"status": 200, "headers": headers}

    monkeypatch.setattr(memory_front.Front, "_put_part", put_part)


class Stalling(InlinePlatform):
    """The last shard's first invocation in each revision stalls, until a test lets it go on."""

    stops_on_cancel = True  # stands in for the operator's sweep, which the tests call themselves

    def __init__(self, origin):
        super().__init__(origin)
        self.losers = {}
        self._running = 0

    def has_spare_capacity(self, seconds):
        return not self._running

    async def invoke(self, task, attempt):
        if task.shard == SLOW and task.revision not in self.losers:
            self.losers[task.revision] = task
            await asyncio.Event().wait()
        self._running += 1
        try:
            return await super().invoke(task, attempt)
        finally:
            self._running -= 1

    def go_on(self, revision, *, has_record=True):
        task = self.losers[revision]
        if not has_record:
            task = replace(task, record_url=f"{task.record_url}x")
        return reduce(task, self._allowed, Cancellation(), RetryPolicy())


def before_completions(store, times, act):
    remaining = [act] * times

    def before(op, key):
        if op == "complete_upload" and remaining:
            remaining.pop()()

    store.before = before


def assert_nothing_left(store, bucket):
    assert keys_under(bucket, OUTPUT) == [OUTPUT, f"{OUTPUT}.manifest.json"]
    assert store.content("federation").uploads == {}


@pytest.mark.usefixtures("kms")
@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.parametrize(("times", "revision"), [(1, 1), (2, 1), (3, 2)])
def test_late_parts_under_kms_end_in_the_right_model(store, bucket, has_record, times, revision):
    """Without a record, this is also a part's PUT that was cut for lag and arrives after all."""
    updates = fill(bucket)
    platform = Stalling(bucket.origin)
    before_completions(store, times, lambda: platform.go_on(1, has_record=has_record))
    clock = Clock(step=1.0)
    round_ = make_round(bucket, wait=False, spec=spec(**WIDE), clock=clock)
    assert run(round_, platform, pauses=EAGER).succeeded
    assert_mean(bucket, updates)
    assert document(bucket)["plan"]["revision"] == revision
    assert_nothing_left(store, bucket)


NOISE = {"aggregation_noise": {"multiplier": 1.0}, "aggregation_weighting": "Uniform"}


def noisy_result(store, bucket, noisy, platform):
    """Run a round, delete its outputs, and return the bytes of the model's tensors."""
    round_ = make_round(bucket, wait=False, spec=noisy, clock=Clock(step=1.0))
    assert run(round_, platform, pauses=EAGER, noise_secret=bytes(range(32))).succeeded
    assert_nothing_left(store, bucket)
    values = {name: tensor.tobytes() for name, tensor in output_tensors(bucket).items()}
    bucket.delete([*keys_under(bucket, OUTPUT), *keys_under(bucket, clipped_rounds.STATE)])
    return values


@pytest.mark.usefixtures("kms")
@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
def test_late_loser_adds_the_same_noise(store, bucket, method):
    """With FedAdam, the late parts also belong to the optimizer's state."""
    clipped_rounds.fill(bucket)
    noisy = clipped_rounds.clipped(method, **NOISE, **WIDE)
    undisturbed = noisy_result(store, bucket, noisy, InlinePlatform(bucket.origin))
    platform = Stalling(bucket.origin)
    before_completions(store, 1, lambda: platform.go_on(2, has_record=False))
    assert noisy_result(store, bucket, noisy, platform) == undisturbed
    assert sum((task.revision, task.shard) == (2, SLOW) for task in platform.tasks) >= 2


@pytest.mark.usefixtures("kms")
def test_part_that_changes_after_the_state_is_complete_keeps_the_noise(store, bucket):
    """Only a new revision helps then. Other noise would reveal more than the budget allows."""
    clipped_rounds.fill(bucket)
    noisy = clipped_rounds.clipped("FedAdam", **NOISE, **WIDE)
    undisturbed = noisy_result(store, bucket, noisy, InlinePlatform(bucket.origin))
    platform = Stalling(bucket.origin)

    def before(op, key):
        if (op, key) == ("complete_upload", OUTPUT) and 3 not in platform.losers:
            task = platform.losers[2]
            (begun,) = store.content("federation").uploads.values()
            number = task.parts[0].number
            begun.parts[number] = [(uuid.uuid4().hex, begun.parts[number][0][1])]

    store.before = before
    assert noisy_result(store, bucket, noisy, platform) == undisturbed
    assert 3 in platform.losers


@pytest.mark.usefixtures("kms")
def test_late_loser_removes_the_same_masks(store, bucket, monkeypatch):
    monkeypatch.setattr("support.secure_rounds.NO_PAUSES", EAGER)
    monkeypatch.setattr("support.round_kit.tensors", lambda seed: tensors(seed, 30_000))
    roster = make_roster()
    sites = Sites(bucket, roster)
    coordinator = Coordinator(bucket, secure_spec(roster, **WIDE))
    platform = coordinator.platform = Stalling(bucket.origin)
    before_completions(store, 1, lambda: platform.go_on(1, has_record=False))
    assert coordinator.run(sites).finished.succeeded
    sites.assert_mean_of(roster.names)
    assert sum(task.shard == SLOW for task in platform.tasks) == 2
    assert_nothing_left(store, bucket)


def test_loser_after_the_commit_writes_nothing_and_is_billed(store, bucket):
    updates = fill(bucket)
    platform = Stalling(bucket.origin)
    assert run(make_round(bucket, wait=False, spec=spec(**WIDE)), platform, pauses=EAGER).succeeded
    assert platform.go_on(1).outcome is Outcome.CANCELLED
    assert_mean(bucket, updates)
    assert_nothing_left(store, bucket)
    manifest = document(bucket)
    slow = [attempt["outcome"] for attempt in manifest["attempts"] if attempt["shard"] == SLOW]
    assert slow == ["Superseded", "Done"]
    for attempt in manifest["attempts"]:
        attempt.update(platform="lambda", memory_cap="Lambda, 128 MB")
    assert measured_cost(manifest)["calls"] == SHARDS + 1


def test_loser_that_writes_its_record_before_the_commit_is_listed_once(bucket):
    class FinishesJustAfter(Stalling):
        async def invoke(self, task, attempt):
            result = await super().invoke(task, attempt)
            if task.shard == SLOW:
                self.go_on(1)
            return result

    fill(bucket)
    platform = FinishesJustAfter(bucket.origin)
    assert run(make_round(bucket, wait=False, spec=spec(**WIDE)), platform, pauses=EAGER).succeeded
    attempts = document(bucket)["attempts"]
    slow = [attempt["outcome"] for attempt in attempts if attempt["shard"] == SLOW]
    assert slow == ["Superseded", "Done"]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_records_reveal_a_store_whose_etags_change(store, bucket, is_encrypted):
    fill(bucket)
    round_ = make_round(bucket, wait=False, spec=spec(**WIDE))
    while not (step := round_.reconcile(Calls())).missing:
        pass
    platform = InlinePlatform(bucket.origin)
    task = make_dispatcher(round_, platform)._sign(step.plan, 0, step.missing[0], step.sizing)
    reduce(task, platform._allowed, Cancellation(), RetryPolicy())
    if is_encrypted:
        (record,) = bucket.list(round_.context.keys.records(1))
        store.write(bucket.name, record.key, bucket.get(record.key), uuid.uuid4().hex, {})
    step = round_.reconcile(Calls(ends=1))
    assert len(step.missing) == SHARDS - 1
    assert step.may_duplicate is not is_encrypted


def test_sweep_removes_the_record_of_a_measuring_loser(store, bucket):
    """It uploads no part, so nothing tells it that the round has ended."""
    clipped_rounds.fill(bucket)
    platform = Stalling(bucket.origin)
    round_ = make_round(bucket, wait=False, spec=clipped_rounds.clipped(**WIDE))
    assert run(round_, platform, pauses=EAGER).succeeded
    assert platform.go_on(1).outcome is Outcome.DONE
    assert remove_late(bucket, round_.context.keys, keep_outcomes=False) == 1
    assert_nothing_left(store, bucket)
