"""A round's deadline while the store hangs, the clock jumps or the runner is frozen."""

import asyncio
from math import inf

import pytest
from support.round_kit import PREFIX, Clock, make_round, tensors, upload
from support.secure_kit import make_roster
from support.secure_rounds import WINDOW, Coordinator, Sites, secure_spec

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding._shared.secure.phases import Phase
from gradsharding.errors import StoreUnreachable

SECONDS = 60
HOUR = 3600


class JumpingClock(Clock):
    jumped = 0.0

    def jump(self, seconds):
        self.now += seconds
        self.jumped += seconds

    def monotonic(self):
        return self.now - self.jumped


@pytest.fixture
def clock():
    return JumpingClock()


@pytest.fixture
def round_(bucket, clock):
    return make_round(bucket, clock=clock, keeps_deadline=True, monotonic=clock.monotonic)


def deadline_of(round_):
    """Reconcile, and return None if the round no longer collects."""
    return round_.reconcile(Calls()).deadline


def collect(round_, clock):
    """Reconcile every five seconds, and return for how long the round collects."""
    began = clock.now
    while deadline_of(round_) is not None:
        clock.now += 5
    return clock.now - began


def delay_listings(bucket, clock, *delays):
    remaining = iter(delays)

    def delay(operation, key):
        if (operation, key) == ("list", PREFIX):
            clock.now += next(remaining, 0)

    bucket.store.before = delay


@pytest.mark.parametrize(("seconds", "extension"), [(100, 100), (20, 20), (3, 0)])
@pytest.mark.parametrize("during", ["first listing", "reconciliation", "peek"])
def test_hang_extends_the_deadline(bucket, clock, round_, during, seconds, extension):
    deadline = clock.now + SECONDS
    if during != "first listing":
        round_.reconcile(Calls())
    delay_listings(bucket, clock, seconds)
    if during == "peek":
        assert round_.collection.peek() == bool(extension)
    else:
        round_.reconcile(Calls())
    assert deadline_of(round_) == deadline + extension


def test_store_that_is_always_slow_lets_the_deadline_pass(bucket, clock, round_):
    round_.reconcile(Calls())
    delay_listings(bucket, clock, *[20] * 100)
    assert collect(round_, clock) < 6 * SECONDS


@pytest.mark.slow
def test_outage_that_outlasts_the_retries_extends_the_deadline(bucket, clock, round_, platform):
    deadline = deadline_of(round_)
    began = clock.now
    deadlines = []

    def refuse(_operation, _key):
        if clock.now < began + HOUR:
            raise StoreUnreachable("no connection")

    async def sleep(_seconds):
        clock.now += 100

    def watch(step, _calls):
        deadlines.append(step.deadline)
        clock.now += SECONDS

    bucket.store.before = refuse
    asyncio.run(RoundDriver(round_, platform, sleep=sleep).run(watch, outage_seconds=inf))
    assert deadlines[0] == deadline + HOUR


@pytest.mark.parametrize("seconds", [HOUR, -HOUR])
def test_every_jump_leaves_the_full_time(clock, round_, seconds):
    round_.reconcile(Calls())
    for _ in range(2):
        clock.jump(seconds)
        assert round_.collection.peek()
        assert deadline_of(round_) == clock.now + SECONDS
    assert collect(round_, clock) == SECONDS


@pytest.mark.parametrize("seconds", [HOUR, -HOUR])
def test_jump_during_an_outage_is_not_added_to_it(clock, round_, seconds):
    round_.reconcile(Calls())
    round_.collection.timer.note_outage(clock.now)
    clock.jump(seconds)
    assert deadline_of(round_) == clock.now + SECONDS


def test_round_with_a_quorum_closes_on_waking(bucket, clock, round_):
    round_.reconcile(Calls())
    for name in "ab":
        upload(bucket, f"{name}.safetensors", tensors(1))
    clock.jump(HOUR)
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING


def test_frozen_runner_renews_the_deadline_once(clock, round_):
    round_.reconcile(Calls())
    clock.now += HOUR
    assert deadline_of(round_) == clock.now + SECONDS
    clock.now += HOUR
    assert deadline_of(round_) is None


@pytest.mark.parametrize("fault", ["hang", "sleep", "step back"])
def test_secure_phase_keeps_its_time(bucket, clock, fault):
    roster = make_roster("abc")
    sites = Sites(bucket, roster)
    coordinator = Coordinator(
        bucket, secure_spec(roster), clock, keeps_deadline=True, monotonic=clock.monotonic
    )
    coordinator.run(sites, until=Phase.CONFIRM)
    if fault == "hang":
        delay_listings(bucket, clock, 20)
        coordinator.poll()
    else:
        clock.jump(HOUR if fault == "sleep" else -HOUR)
    assert coordinator.round.collection.peek()
    assert coordinator.poll().until == clock.now + WINDOW
    assert coordinator.run(sites).finished.succeeded
