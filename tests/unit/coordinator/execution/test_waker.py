"""When a collecting round wakes its functions, with real rounds on a virtual clock."""

import asyncio

import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.round_kit import NO_PAUSES, PREFIX, make_round, spec, tensors, upload
from support.secure_kit import make_roster
from support.secure_rounds import DEADLINE, Sites, secure_spec
from support.virtual_loop import VirtualLoop

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.execution.waker import LEAD_SECONDS, MAX_WAKES, Waker
from gradsharding._coordinator.rounds.state.step import Calls, Intent, RoundPhase
from gradsharding._shared.documents.sit_out import notice_for
from gradsharding._shared.secure.phases import Phase
from gradsharding.errors import StoreUnreachable

HOUR = 3600
MODEL = "models/0.safetensors"
ELEMENTS = 30_000
MEDIAN = {"method": "FedMedian", "weighting": "Uniform"}
MEMBERS = [{"name": name} for name in "abcd"]


def plain_spec(**changes):
    return spec(**{"updates_deadlineSeconds": HOUR, "function_maxConcurrency": 64} | changes)


def deliver(bucket, names):
    for name in names:
        upload(bucket, f"{name}.safetensors", tensors(ord(name), ELEMENTS))


class Collecting:
    """A round and its waker. ``wakes`` and ``creations`` hold seconds since the round's start."""

    def __init__(self, runner, bucket, round_spec, **options):
        self._runner = runner
        self._clock = runner.get_loop().time
        self._started = self._clock()
        self.round = make_round(
            bucket, spec=round_spec, clock=self._clock, started=self._started, **options
        )
        self.waker = Waker(self, lambda plan: plan, self._clock)
        self.wakes = []
        self.creations = []

    async def wake(self, function):
        self.wakes.append(round(self._clock() - self._started))

    async def create_idle(self, function):
        self.creations.append(round(self._clock() - self._started))

    def wait(self, seconds, intent=Intent.RUN):
        """Reconcile until the round waits, and let time pass."""

        async def follow():
            step = self.round.reconcile(Calls(), intent)
            while step.phase is RoundPhase.COLLECTING and not step.delay:
                step = self.round.reconcile(Calls(), intent)
            self.waker.follow(self.round.collection.forecast(step))
            await asyncio.sleep(seconds)

        self._runner.run(follow())


@pytest.fixture
def collecting(bucket):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield lambda round_spec, **options: Collecting(runner, bucket, round_spec, **options)


@pytest.mark.parametrize("closing", [{"members": MEMBERS}, {"updates_maxCount": 4}])
def test_straggler_costs_one_wake_and_another_before_the_deadline(collecting, bucket, closing):
    waiting = collecting(plain_spec(**closing))
    for name in "abc":
        waiting.wait(100)
        deliver(bucket, name)
    for _ in range(33):
        waiting.wait(100)
    assert waiting.creations == [100]
    assert waiting.wakes == [300, HOUR - LEAD_SECONDS]


@pytest.mark.parametrize(("names", "wakes"), [("a", []), ("ab", [HOUR - LEAD_SECONDS])])
def test_deadline_wakes_only_with_a_quorum(collecting, bucket, names, wakes):
    deliver(bucket, names)
    waiting = collecting(plain_spec())
    waiting.wait(HOUR)
    assert waiting.wakes == wakes


def test_only_site_is_not_taken_for_the_last_one(collecting, bucket):
    bucket.put(MODEL, safetensors.numpy.save(tensors(0)))
    changes = {"members": MEMBERS[:1], "updates_minCount": 1, "updates_model": {"key": MODEL}}
    waiting = collecting(plain_spec(**changes))
    waiting.wait(HOUR)
    assert (waiting.creations, waiting.wakes) == ([0], [])


@pytest.mark.parametrize(("min_count", "wakes"), [(3, [0]), (4, [])])
def test_site_that_sits_out_is_not_awaited(collecting, bucket, min_count, wakes):
    deliver(bucket, "ab")
    bucket.put(f"{PREFIX}c.safetensors", notice_for("once"))
    waiting = collecting(plain_spec(members=MEMBERS, updates_minCount=min_count))
    waiting.wait(100)
    assert waiting.wakes == wakes


def test_update_that_must_be_replaced_is_missing(collecting, bucket):
    deliver(bucket, "abcd")
    unusable = [bucket.stat(f"{PREFIX}a.safetensors").etag]
    waiting = collecting(plain_spec(members=MEMBERS), unusable=lambda: unusable)
    waiting.wait(100)
    assert waiting.wakes == [0]


def test_suspended_round_wakes_nothing(collecting, bucket):
    deliver(bucket, "ab")
    waiting = collecting(plain_spec())
    waiting.wait(100)
    waiting.wait(HOUR, Intent.SUSPEND)
    assert waiting.wakes == []


def test_wakes_are_bounded_if_the_deadline_keeps_moving(collecting, bucket):
    deliver(bucket, "ab")
    waiting = collecting(plain_spec())
    for _ in range(3 * MAX_WAKES):
        waiting.round.collection.timer.note_earlier_outage()
        waiting.wait(HOUR - 1)
    assert len(waiting.wakes) == MAX_WAKES


def test_failed_wake_does_not_prevent_the_next(collecting, bucket):
    deliver(bucket, "abc")
    waiting = collecting(plain_spec(members=MEMBERS))
    record = waiting.wake

    async def fail(shards):
        await record(shards)
        raise OSError

    waiting.wake = fail
    waiting.wait(HOUR)
    assert waiting.wakes == [0, HOUR - LEAD_SECONDS]


def test_secure_round_wakes_only_after_training(collecting, bucket):
    roster = make_roster(4, threshold=3)
    sites = Sites(bucket, roster)
    waiting = collecting(secure_spec(roster))
    *others, last = roster.names
    for _ in (Phase.KEYS, Phase.SHARES):
        sites.act(others)
        waiting.wait(5)
        sites.act([last])
        waiting.wait(5)
    assert (waiting.creations, waiting.wakes) == ([0], [])

    sites.act(others)
    waiting.wait(DEADLINE - 20)
    assert waiting.wakes == [20, DEADLINE - LEAD_SECONDS]
    waiting.wait(1)
    assert waiting.wakes[2:] == [DEADLINE]


def test_secure_round_below_its_threshold_is_not_woken(collecting, bucket):
    roster = make_roster(4, threshold=3)
    sites = Sites(bucket, roster)
    waiting = collecting(secure_spec(roster))
    for _ in (Phase.KEYS, Phase.SHARES):
        sites.act()
        waiting.wait(1)
    sites.act(roster.names[:2])
    waiting.wait(DEADLINE)
    assert waiting.wakes == []


# Whole rounds


class Sleepy(InlinePlatform):
    """Records the functions that it is asked for. Its wakes never end."""

    def __init__(self, origin):
        super().__init__(origin)
        self.asked = asyncio.Queue()
        self.prepared = None
        self.is_waking = False

    async def create_idle(self, function):
        self.asked.put_nowait(function)
        raise OSError

    async def wake(self, function):
        self.asked.put_nowait(function)
        self.is_waking = True
        try:
            await asyncio.Event().wait()
        finally:
            self.is_waking = False

    async def prepare(self, function):
        assert not self.is_waking
        self.prepared = function


@pytest.mark.parametrize(
    "changes",
    [
        {"updates_model": {"key": MODEL}},
        {"updates_model": {"key": MODEL}, "function_shards": 64},
        {"updates_model": {"key": MODEL}, "aggregation": MEDIAN, "function_shards": 64},
        {"aggregation_base": {"key": MODEL}, "updates_content": "Deltas", "function_shards": 64},
    ],
)
@pytest.mark.slow
def test_round_uses_the_function_that_it_created_and_woke(bucket, changes):
    bucket.put(MODEL, safetensors.numpy.save(tensors(0, ELEMENTS)))
    platform = Sleepy(bucket.origin)
    round_ = make_round(bucket, spec=plain_spec(members=MEMBERS, **changes))

    async def scenario():
        driver = RoundDriver(round_, platform, "certificates", pauses=NO_PAUSES)
        asked = []
        for names in ("abc", "d"):
            await driver.step()
            asked.append(await asyncio.wait_for(platform.asked.get(), 60))
            deliver(bucket, names)
        return asked, await driver.run()

    asked, finished = asyncio.run(scenario())
    assert finished.succeeded
    assert asked == [platform.prepared] * 2
    assert 1 < platform.prepared.at_once < 64


def test_unreadable_model_does_not_fail_a_waiting_round(store, bucket):
    def refuse_model(_op, key):
        if key == MODEL:
            raise StoreUnreachable("away for a moment")

    round_ = make_round(bucket, spec=plain_spec(updates_model={"key": MODEL}))
    store.before = refuse_model
    step, _ = asyncio.run(RoundDriver(round_, Sleepy(bucket.origin)).step())
    assert step.phase is RoundPhase.COLLECTING
