"""A step's batch of reads saves requests, and never hides what a later request has revealed."""

import pytest
from support.access_world import World, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key

from gradsharding._coordinator.series.actions import OwnedRound
from gradsharding._coordinator.series.progress import RoundEnd
from gradsharding._coordinator.series.read_ahead.snapshot import Reads, Snapshot
from gradsharding._coordinator.series.records import read_record
from gradsharding.errors import StoreRefused, StoreUnreachable

READS = Reads(gets=["1/manifest"], stats=["1/model"], listings=["2/"])
FIRST_ROUND = OwnedRound(1, "uid-1", 1, RoundEnd.SUCCEEDED)


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


@pytest.fixture
def snapshot(world):
    world.bucket.put("1/manifest", b"manifest")
    world.bucket.put("1/model", b"model")
    world.bucket.put("2/round/deadline", b"deadline")
    taken = Snapshot(world.bucket)
    taken.take(READS)
    return taken


def test_reads_and_absent_keys_need_no_request(world, snapshot):
    requests = world.record()
    assert snapshot.get("1/manifest") == b"manifest"
    assert snapshot.stat("1/model").size == 5
    assert snapshot.get("2/manifest") is None
    assert snapshot.stat("2/round") is None
    assert [info.key for info in snapshot.list("2/round/")] == ["2/round/deadline"]
    assert requests == []


@pytest.mark.parametrize(
    "other_request",
    [
        lambda bucket: bucket.get("2/round/deadline"),
        lambda bucket: bucket.stat("2/round/deadline"),
        lambda bucket: bucket.list("3/"),
        lambda bucket: bucket.put("2/patience", b""),
        lambda bucket: bucket.put_new("2/manifest", b"loses"),
        lambda bucket: bucket.put_new("3/record", b""),
    ],
    ids=["get", "stat", "list", "put", "rejected write", "unlisted write"],
)
def test_any_other_request_discards_it(world, snapshot, other_request):
    world.bucket.put("2/manifest", b"rival")
    other_request(snapshot)
    assert snapshot.get("2/manifest") == b"rival"


def test_created_object_joins_it(world, snapshot):
    assert snapshot.put_new("2/record", b"record")
    requests = world.record()
    assert snapshot.get("2/record") == b"record"
    assert snapshot.get("2/manifest") is None
    assert requests == []
    assert snapshot.stat("2/record").size == 6


def failing(operation, error):
    def before(requested, _key):
        if requested == operation:
            raise error

    return before


def test_refused_listing_does_not_make_objects_absent(world, snapshot):
    world.store.before = failing("list", StoreRefused("denied", "AccessDenied"))
    snapshot.take(READS)
    assert snapshot.get("2/round/deadline") == b"deadline"


def test_outage_is_raised(world, snapshot):
    world.store.before = failing("list", StoreUnreachable("down"))
    with pytest.raises(StoreUnreachable):
        snapshot.take(READS)


def after_first_round(world, spec):
    session = world.session(spec)
    world.open(session)
    world.commit(session)
    session.renew_access()
    return session


def test_step_reads_no_key_twice_before_it_opens_a_round(world):
    session = after_first_round(world, series())
    requests = world.record()
    world.step(session, FIRST_ROUND)
    waited_for = requests[: requests.index(("put_over", "latest.json"))]
    repeated = {request for request in waited_for if waited_for.count(request) > 1}
    assert repeated == {("stat", "latest.json")}  # the check for a rival


def test_round_that_a_rival_records_after_the_batch_keeps_the_rivals_settings(world):
    session = after_first_round(world, series(trainerSettings={"epochs": 1}))
    rival = world.session(series(trainerSettings={"epochs": 2}))
    rival.read_pointer()
    rival.observe()

    def before(operation, key):
        if (operation, key) == ("put_new", f"{model_key(2)}.series.json"):
            world.store.before = lambda _operation, _key: None
            rival.start_round(resume=True)

    world.store.before = before
    world.step(session, FIRST_ROUND)
    assert read_record(world.bucket, model_key(2)).trainer_settings == {"epochs": 2}
    assert session.pointer.stored.trainer_settings == {"epochs": 2}


def test_rounds_are_read_again_after_new_restarts(world):
    """The batch has no order, so its rounds may be older than its restarts."""
    session = after_first_round(world, series())
    rival = world.session(series(discardedRounds=[1]))
    rival.read_pointer()
    rival.observe()
    session.read_pointer()
    with session.reading_ahead({1: FIRST_ROUND}):
        world.bucket.put(model_key(2), b"the rival's model")
        assert session.view.stat(model_key(2)) is None
        session.serve_members()
        assert session.series.restarts.drops(1)
        assert session.view.stat(model_key(2)) is not None
