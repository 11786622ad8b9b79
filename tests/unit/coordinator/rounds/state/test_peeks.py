"""A collecting round lists its updates often while they are due, at no cost to an idle round."""

import asyncio
from dataclasses import replace
from math import inf

import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import PREFIX, Clock, make_round, spec, tensors, upload

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding._coordinator.rounds.state.timing import ListingCadence, Timing
from gradsharding.api.members import Member
from gradsharding.errors import StoreRefused, StoreUnreachable

HOUR = 3600
SERIES = Timing().in_series()


def deliver(bucket, *numbers):
    for number in numbers:
        upload(bucket, f"{number}.safetensors", tensors(number))


def collecting(bucket, timing, count=3):
    wanted = spec(updates_minCount=1, updates_maxCount=count, updates_deadlineSeconds=86_400)
    return make_round(bucket, clock=Clock(), spec=wanted, timing=timing)


def simulate(round_, seconds, on_time=lambda _elapsed: None):
    """Reconcile and peek as a driver does. Return the time at which collection ended, if it did."""
    clock = round_.context.clock
    start, due = clock.now, 0.0
    while (elapsed := clock.now - start) < seconds:
        on_time(elapsed)
        if clock.now >= due or round_.collection.peek():
            step = round_.reconcile(Calls())
            if step.phase is not RoundPhase.COLLECTING:
                return elapsed
            due = clock.now + step.delay
        clock.now = min(due, clock.now + round_.collection.peek_delay)
    return None


def released_requests(timing, updates):
    """Count an idle hour's requests of 7756355, which made three per listing."""
    cadence, now, listings = ListingCadence(timing), 0.0, 0
    while now < HOUR:
        now += cadence.after("same", now=now, took=0, left=inf, updates=updates, ignored=0)
        listings += 1
    return 3 * listings + updates  # each header is read once


@pytest.mark.parametrize("updates", [0, 2])
@pytest.mark.parametrize("timing", [Timing(), SERIES, SERIES.in_series(5), SERIES.in_series(60)])
def test_idle_hour_needs_no_more_requests_than_the_release(store, bucket, timing, updates):
    deliver(bucket, *range(updates))
    requests = []
    store.before = lambda *request: requests.append(request)
    assert simulate(collecting(bucket, timing), HOUR) is None
    assert len(requests) <= released_requests(timing, updates)


@pytest.mark.parametrize(
    ("expected", "arrivals", "lost"),
    [
        (None, (0.1, 0.1, 0.1), 0.02),
        (None, (60, 63, 63.5), 0.2),
        (8, (8.1, 8.1, 8.1), 0.04),
        (None, (70, 70, 70), 2),
    ],
)
def test_last_update_is_noticed_soon_when_it_is_due(bucket, expected, arrivals, lost):
    pending = dict(enumerate(arrivals))

    def arrive(elapsed):
        for number in [number for number, time in pending.items() if time <= elapsed]:
            deliver(bucket, number)
            del pending[number]

    ended = simulate(collecting(bucket, SERIES.in_series(expected)), 100, arrive)
    assert arrivals[-1] <= ended <= arrivals[-1] + lost + 1e-6


@pytest.mark.parametrize("count", [1000, None])
def test_no_quick_peeks_while_the_round_is_far_from_closing(bucket, count):
    deliver(bucket, 0)
    round_ = collecting(bucket, SERIES, count)
    round_.reconcile(Calls())
    assert round_.collection.peek_delay == 2


def test_peek_makes_one_request_and_reports_progress_every_two_seconds(store, bucket):
    round_, requests = collecting(bucket, SERIES), []
    round_.reconcile(Calls())
    deliver(bucket, 0)
    assert not round_.collection.peek()
    store.before = lambda *request: requests.append(request)
    round_.context.clock.now += 2
    assert round_.collection.peek()
    assert requests == [("list", PREFIX)]


@pytest.mark.parametrize("error", [StoreUnreachable("away"), StoreRefused("no", "AccessDenied")])
def test_failed_peek_leaves_the_error_to_a_reconciliation(store, bucket, error):
    round_ = collecting(bucket, SERIES)
    round_.reconcile(Calls())

    def fail(*_request):
        raise error

    store.before = fail
    assert (round_.collection.peek(), round_.collection.peek_delay) == (True, inf)
    with pytest.raises(type(error)):
        round_.reconcile(Calls())


def test_no_peeks_while_a_reconciliation_is_blocked(store, bucket):
    """The operator begins one, and may then find that the Secret is gone or the endpoint refused."""
    driver, requests = RoundDriver(collecting(bucket, SERIES), InlinePlatform(bucket.origin)), []

    async def block():
        await driver.step()
        store.before = lambda *request: requests.append(request)
        driver.begin_reconciliation()
        await driver.wait(5 * driver.round.collection.peek_delay)

    asyncio.run(block())
    assert requests == []


def test_driver_does_not_wait_for_the_next_reconciliation(bucket):
    round_ = collecting(bucket, Timing(shortest=HOUR, longest=HOUR).in_series())

    def arrive(step, _calls):
        if step.until is not None:
            deliver(bucket, 0, 1, 2)

    work = RoundDriver(round_, InlinePlatform(bucket.origin)).run(arrive)
    assert asyncio.run(asyncio.wait_for(work, 50)).succeeded


def with_members(bucket):
    wanted = spec(updates_minCount=1, updates_deadlineSeconds=86_400)
    members = tuple(map(Member, "012"))
    return make_round(bucket, clock=Clock(), spec=wanted, timing=SERIES, members=lambda: members)


def once_at(time, action):
    """Return a callback for ``simulate``."""
    pending = [action]

    def on_time(elapsed):
        if pending and elapsed >= time:
            pending.pop()()

    return on_time


def test_peeks_ask_for_the_missing_members_in_turn(store, bucket):
    deliver(bucket, 1)
    round_, requests = with_members(bucket), []
    round_.reconcile(Calls())
    store.before = lambda *request: requests.append(request)
    assert not any(round_.collection.peek() for _ in range(3))
    assert requests == [("stat", f"{PREFIX}{name}.safetensors") for name in "020"]


def test_replacement_of_a_rejected_update_is_noticed_without_a_listing(bucket):
    deliver(bucket, 0, 1)
    bucket.put(f"{PREFIX}2.safetensors", b"damaged")
    on_time = once_at(150, lambda: deliver(bucket, 2))
    assert 150 <= simulate(with_members(bucket), HOUR, on_time) <= 152


@pytest.mark.parametrize(("first", "lost"), [("0.safetensors", 125), ("0/model.safetensors", 2)])
def test_folder_is_found_by_a_listing(bucket, first, lost):
    upload(bucket, first, tensors(0))
    deliver(bucket, 1)
    on_time = once_at(150, lambda: upload(bucket, "2/model.safetensors", tensors(2)))
    assert 150 <= simulate(with_members(bucket), HOUR, on_time) <= 150 + lost


def test_waiting_round_keeps_its_active_deadline(bucket):
    wanted = replace(spec(updates_deadlineSeconds=86_400), active_deadline_seconds=100)
    round_ = make_round(bucket, clock=Clock(), spec=wanted, timing=SERIES)
    assert 100 <= simulate(round_, HOUR) <= 102


@pytest.mark.parametrize("timing", [Timing(), SERIES])
def test_slow_check_of_new_updates_does_not_lengthen_the_pause(store, bucket, timing):
    round_ = collecting(bucket, timing)
    clock = round_.context.clock
    deliver(bucket, 0, 1)

    def read_slowly(op, _key):
        if op == "read_first":
            clock.now += 5

    store.before = read_slowly
    round_.reconcile(Calls())
    assert round_.collection.peek_delay < 0.1


def test_slow_listing_without_news_lengthens_the_pause(store, bucket):
    round_ = collecting(bucket, Timing())
    clock = round_.context.clock
    deliver(bucket, 0, 1)
    round_.reconcile(Calls())
    store.before = lambda *_: setattr(clock, "now", clock.now + 5)
    assert not round_.collection.peek()
    assert round_.collection.peek_delay >= 5
