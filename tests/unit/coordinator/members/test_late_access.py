"""Write URLs, uploads and retention cover every round that a late update can reach."""

from dataclasses import replace

import pytest
from support.access_world import AGGREGATING, FINISHED, HOUR, World, large, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key, update_key

from gradsharding._coordinator.members.grants import RECENT_ROUNDS
from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX

LATE = {"maxStaleness": 2}


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def test_upload_stays_open_while_its_update_can_count(world):
    keeper = AccessKeeper(series(lateUpdates=LATE), (world.bucket,) * 3, tuple, world.clock)
    north = keeper.invite("north", large(1), HOUR, False).invitation

    def uploads(pointer):
        nonlocal north
        world.clock.now += HOUR / 2
        keeper.renew(pointer)
        north = world.read(north).invitation
        world.assert_uploads_are_those_of(north)
        return {one.round: one.multipart.upload_id for one in world.read(north).urls.updates}

    first = uploads(large(1))
    assert uploads(large(1, AGGREGATING)) == first
    third = uploads(large(3))
    assert (list(third), third[1]) == ([1, 2, 3], first[1])
    assert list(uploads(large(4))) == [2, 3, 4]
    assert uploads(large(5, FINISHED)) == {}


def test_retention_keeps_updates_that_kept_rounds_may_have_used(world):
    spec = series(lateUpdates=LATE, retention={"rounds": 2}, rounds=6)
    session = world.session(spec)
    world.open(session)
    for _ in range(6):
        world.commit(session)
        world.open(session)
        summary = session.maintain()
    assert "UpkeepFailed" not in [one.code for one in summary.warnings]
    assert [n for n in range(1, 7) if world.bucket.stat(model_key(n))] == [5, 6]
    assert [n for n in range(1, 7) if world.bucket.stat(update_key(n, "north"))] == [3, 4, 5, 6]


def test_member_is_unused_only_after_its_update_could_have_counted(world):
    session, warned = world.session(series(lateUpdates=LATE)), []
    world.open(session)
    for _ in range(5):
        world.commit(session)
        world.open(session)
        warned.append("MemberUnused" in [one.code for one in session.maintain().warnings])
    assert warned == [False] * 4 + [True]


@pytest.mark.parametrize(("changes", "more"), [({}, 0), ({"lateUpdates": LATE}, 2)])
def test_member_can_read_the_manifests_that_settle_a_late_update(world, changes, more):
    spec = series(rounds=20, **changes)
    for number in range(1, 20):
        world.bucket.put(model_key(number) + MANIFEST_SUFFIX, b"{}")
    pointer = large(20)
    pointer = replace(pointer, model=replace(pointer.model, key=model_key(19)))
    keeper = AccessKeeper(spec, (world.bucket,) * 3, tuple, world.clock)
    reads = world.reads(keeper.invite("north", pointer, HOUR, False).invitation)
    readable = [n for n in range(20) if model_key(n) + MANIFEST_SUFFIX in reads]
    assert readable == list(range(20 - RECENT_ROUNDS - more, 20))
