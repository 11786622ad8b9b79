"""Polling intervals and deadlines during collection."""

import pytest
from support.round_kit import PREFIX, make_round, spec, tensors, upload

from gradsharding._coordinator.execution.dispatcher import Calls
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.step import RoundPhase
from gradsharding._coordinator.rounds.state.timing import (
    Cadence,
    ListingCadence,
    SpinGuard,
    Timing,
    next_pause,
)
from gradsharding.errors import StoreRefused, StoreUnreachable


def test_backoff_grows_and_resets_on_change():
    cadence = Cadence(2.0, 30.0)
    pauses = [round(cadence.after("nothing"), 2) for _ in range(10)]
    assert pauses == [2, 3, 4.5, 6.75, 10.12, 15.19, 22.78, 30, 30, 30]
    assert cadence.after("something") == 2
    assert cadence.after("something") == 3
    assert cadence.after("nothing") == 2, "a removal is also a change"


@pytest.mark.parametrize(("left", "pause"), [(600.0, 2.0), (2.0, 2.0), (0.25, 0.25)])
def test_delay_ends_at_deadline(left, pause):
    assert Cadence(2.0, 30.0).after("nothing", 0.0, left) == pause


def test_deadline_does_not_reset_backoff():
    """Suspension can postpone a deadline."""
    cadence = Cadence(2.0, 30.0)
    cadence.after("nothing", 0.0, 0.1)
    assert cadence.after("nothing", 0.0, 600.0) == 3


@pytest.mark.parametrize(("took", "pause"), [(0.5, 2.0), (12.0, 12.0), (300.0, 30.0)])
def test_slow_listing_extends_delay(took, pause):
    assert next_pause(2.0, True, took, 2.0, 30.0) == pause


class Clock:
    def __init__(self):
        self.now = 1_000_000.0

    def __call__(self):
        return self.now


@pytest.fixture
def collecting(bucket):
    """Return a function that reconciles a round awaiting three updates, and sleeps as requested."""
    clock = Clock()
    round_ = Round(
        spec(updates_minCount=3, updates_maxCount=3, updates_deadlineSeconds=100),
        "uid",
        bucket,
        bucket,
        RoundOptions(started=clock.now, clock=clock),
    )

    def step():
        made = round_.reconcile(Calls())
        clock.now += made.delay
        return made

    return step


def test_empty_collection_backs_off_and_ends_at_deadline(collecting):
    first = collecting()
    steps = [first]
    while (made := collecting()).phase is RoundPhase.COLLECTING:
        steps.append(made)
        assert len(steps) < 20
    assert [round(made.delay, 1) for made in steps] == [2, 3, 4.5, 6.8, 10.1, 15.2, 22.8, 30, 5.7]
    assert sum(made.delay for made in steps) == pytest.approx(100)
    (message,) = {made.message for made in steps}  # a countdown would keep changing the status
    assert "0 of 3" in message
    assert "1970-01-12T13:48:20Z" in message
    assert {made.until for made in steps} == {1_000_100.0}


def test_changed_updates_reset_backoff(bucket):
    clock = Clock()
    wanted = spec(updates_minCount=3, updates_maxCount=3, updates_deadlineSeconds=86_400)
    round_ = make_round(bucket, clock=clock, spec=wanted)
    for change in (
        lambda: upload(bucket, "1.safetensors", tensors(1, 2400), 10),
        lambda: upload(bucket, "2.safetensors", tensors(2, 2400), 10),
        lambda: upload(bucket, "2.safetensors", tensors(3, 2400), 10),
        lambda: bucket.delete(["round/updates/2.safetensors"]),
    ):
        change()
        assert [round_.reconcile(Calls()).delay for _ in range(3)] == [2, 3, 4.5]
        assert round_.collection.peek_delay == 0.02
        clock.now += 5000
        assert (
            [round_.reconcile(Calls()).delay for _ in range(5)][-1]
            == round_.collection.peek_delay
            == 30
        )


def delays(timing, seconds, updates=0, ignored=0, took=0.0):
    """Return the delays between the listings of a prefix that does not change for this long."""
    cadence, now, found = ListingCadence(timing), 0.0, []
    while now < seconds:
        found.append(
            cadence.after("same", now=now, took=took, left=1e9, updates=updates, ignored=ignored)
        )
        now += found[-1] + took
    return found


def test_straggler_is_noticed_within_two_seconds():
    assert set(delays(Timing(), 300, updates=1)) == {2}


def test_series_notices_first_update_promptly():
    assert set(delays(Timing().in_series(), 100)) == {2}
    assert max(delays(Timing().in_series(), 600)) <= 12


@pytest.mark.parametrize(
    ("timing", "updates", "extra"),
    [(Timing(), 0, 6), (Timing().in_series(), 0, 140), (Timing(), 1, 410)],
)
def test_waiting_for_days_adds_bounded_listings(timing, updates, extra):
    seconds = 3 * 86_400
    found = delays(timing, seconds, updates)
    assert len(found) <= seconds / 30 + extra
    assert found[-1] == 30


@pytest.mark.parametrize(
    ("ignored", "took", "delay"), [(4999, 0, 2), (24_999, 0, 10), (10**6, 0, 30), (0, 12, 12)]
)
def test_large_or_slow_prefix_is_listed_less_often(ignored, took, delay):
    assert delays(Timing(), 200, 1, ignored, took)[-1] == delay


def test_lists_again_if_deadline_passes_during_listing(store, bucket):
    """A listing that started before the deadline may have missed a timely update."""
    clock, lists = Clock(), []
    limits = spec(updates_minCount=2, updates_deadlineSeconds=100)
    round_ = Round(limits, "uid", bucket, bucket, RoundOptions(started=clock.now, clock=clock))
    upload(bucket, "1.safetensors", tensors(1, 2400), 10)

    def after(op, key):
        """Upload the second update after the listing, one second before the deadline."""
        if (op, key) == ("list", PREFIX):
            lists.append(clock.now)
            if len(lists) == 1:
                clock.now += 99.0
                upload(bucket, "2.safetensors", tensors(2, 2400), 10)
                clock.now += 50.0

    store.after = after
    first = round_.reconcile(Calls())
    assert (first.phase, first.delay, first.counts.accepted) == (RoundPhase.COLLECTING, 0.0, 1)
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING
    assert round_.reconcile(Calls()).counts.participants == 2
    assert lists == [1_000_000.0, 1_000_149.0]


def test_quorum_fails_on_first_listing_after_deadline(store, bucket):
    clock, lists = Clock(), []
    limits = spec(updates_minCount=2, updates_deadlineSeconds=100)
    round_ = Round(limits, "uid", bucket, bucket, RoundOptions(started=clock.now, clock=clock))
    upload(bucket, "1.safetensors", tensors(1, 2400), 10)

    def after(op, key):
        if (op, key) == ("list", PREFIX):
            lists.append(clock.now)
            clock.now += 40.0

    store.after = after
    while (step := round_.reconcile(Calls())).phase is RoundPhase.COLLECTING:
        clock.now += step.delay
    assert lists == [1_000_000.0, 1_000_070.0, 1_000_110.0]
    assert step.phase is RoundPhase.ENDING


@pytest.mark.parametrize("error", [StoreUnreachable, StoreRefused])
def test_store_outage_extends_deadline(store, bucket, error):
    """No client can upload during an outage."""
    clock = Clock()
    upload(bucket, "0.safetensors", tensors(0))
    wanted = spec(updates_minCount=2, updates_maxCount=3, updates_deadlineSeconds=600)
    round_ = make_round(bucket, clock=clock, spec=wanted)
    assert round_.reconcile(Calls()).until == clock.now + 600

    def away(op, key):
        raise error("injected")

    clock.now += 300
    store.before = away
    for _ in range(40):
        with pytest.raises(error):
            round_.reconcile(Calls())
        clock.now += 30
    store.before = lambda op, key: None
    step = round_.reconcile(Calls())
    assert (step.phase, step.until) == (RoundPhase.COLLECTING, clock.now + 300)
    clock.now += 301
    assert round_.reconcile(Calls()).phase is RoundPhase.ENDING


@pytest.mark.parametrize("limit", [None, 100])
def test_polls_rarely_while_reducing_until_active_deadline(bucket, limit):
    clock = Clock()
    asked = spec(updates_minCount=1, updates_maxCount=1, activeDeadlineSeconds=limit)
    round_ = Round(asked, "uid", bucket, bucket, RoundOptions(started=clock.now, clock=clock))
    upload(bucket, "1.safetensors", tensors(1, 2400), 10)
    while not round_.reconcile(Calls()).missing:
        pass
    delays = []
    while clock.now < 1_000_150.0 and not (step := round_.reconcile(Calls())).finished:
        delays.append(round(step.delay, 1))
        clock.now += step.delay
    assert delays == ([30, 30, 30, 30, 30] if limit is None else [30, 30, 30, 10, 1, 0])


@pytest.mark.parametrize(("requested", "progressed"), [(2.0, False), (0.0, True)])
def test_spin_guard_backs_off_until_delay_or_progress(requested, progressed):
    guard = SpinGuard(immediate=2, longest=0.3)
    assert [guard.delay(0.0) for _ in range(6)] == [0, 0, 0.1, 0.2, 0.3, 0.3]
    assert guard.delay(requested, progressed) == requested
    assert guard.delay(0.0) == 0
