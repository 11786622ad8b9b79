"""The stored deadline of a series' round, across restarts, outages and retries."""

import pytest
from support.round_kit import OUTPUT, Clock, keys_under, make_round, run, tensors, upload
from support.secure_kit import make_roster
from support.secure_rounds import DEADLINE, Coordinator, Sites, secure_spec

from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.step import Calls, Intent, RoundPhase
from gradsharding._shared.secure.phases import Phase
from gradsharding.errors import StoreUnreachable
from gradsharding.errors.reason import Reason

SECONDS = 60
KEY = Keys(OUTPUT, "uid-1").deadline


@pytest.fixture
def clock():
    return Clock()


def start(bucket, clock):
    """Return a new process's view of the round, and the deadline of its first step."""
    round_ = make_round(bucket, clock=clock, keeps_deadline=True)
    round_.prepare_rerun()
    return round_, round_.reconcile(Calls()).deadline


def deliver(bucket, count):
    for number in range(count):
        upload(bucket, f"{number}.safetensors", tensors(number))


def test_restart_keeps_the_deadline_with_its_extension(bucket, clock):
    round_, deadline = start(bucket, clock)
    assert deadline == clock.now + SECONDS

    def refuse(_operation, _key):
        raise StoreUnreachable("no connection")

    bucket.store.before = refuse
    with pytest.raises(StoreUnreachable):
        round_.reconcile(Calls())
    bucket.store.before = lambda _operation, _key: None
    clock.now += 25
    assert round_.reconcile(Calls()).deadline == deadline + 25
    clock.now += 50
    assert start(bucket, clock)[1] == deadline + 25


def test_overdue_round_without_quorum_gets_one_new_deadline(bucket, clock, platform):
    deliver(bucket, 1)
    start(bucket, clock)
    clock.now += 10 * SECONDS
    _, deadline = start(bucket, clock)
    assert deadline == clock.now + SECONDS
    clock.now += 1
    round_, kept = start(bucket, clock)
    assert kept == deadline
    clock.now = deadline
    assert run(round_, platform).reason == Reason.QUORUM_NOT_MET


def test_overdue_round_with_quorum_closes_and_leaves_no_record(bucket, clock, platform):
    start(bucket, clock)
    deliver(bucket, 2)
    clock.now += SECONDS
    round_ = make_round(bucket, clock=clock, keeps_deadline=True)
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING
    assert run(round_, platform).succeeded
    assert keys_under(bucket, f"{OUTPUT}.round/") == []


def test_retry_gets_a_new_deadline_although_it_has_a_quorum(bucket, clock, platform):
    round_, deadline = start(bucket, clock)
    clock.now = deadline
    assert not run(round_, platform).succeeded
    deliver(bucket, 2)
    assert start(bucket, clock)[1] == deadline + SECONDS


def test_suspension_voids_the_stored_deadline(bucket, clock):
    round_, _ = start(bucket, clock)
    round_.reconcile(Calls(), Intent.SUSPEND)
    clock.now += 10
    assert start(bucket, clock)[1] == clock.now + SECONDS


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"version": 1, "started": 1e300, "outage_seconds": 0}']
)
def test_damaged_record_is_replaced(bucket, clock, body):
    bucket.put(KEY, body)
    _, deadline = start(bucket, clock)
    assert deadline == clock.now + SECONDS
    clock.now += 1
    assert start(bucket, clock)[1] == deadline


def test_single_round_stores_nothing(bucket, clock):
    make_round(bucket, clock=clock).reconcile(Calls())
    assert keys_under(bucket, OUTPUT) == []


@pytest.mark.parametrize(
    ("phase", "share_used", "is_renewed"),
    [
        (Phase.KEYS, 0.25, False),
        (Phase.SHARES, 0.75, True),
        (Phase.UPDATE, 0.75, False),
        (Phase.UPDATE, 1.5, True),
    ],
)
def test_restart_leaves_secure_sites_time_to_train(bucket, clock, phase, share_used, is_renewed):
    roster = make_roster("abc")
    spec = secure_spec(roster)
    first = Coordinator(bucket, spec, clock, keeps_deadline=True)
    deadline = first.run(Sites(bucket, roster), until=phase).deadline
    clock.now += share_used * DEADLINE
    step = Coordinator(bucket, spec, clock, keeps_deadline=True).poll()
    assert step.deadline == (clock.now + DEADLINE if is_renewed else deadline)
