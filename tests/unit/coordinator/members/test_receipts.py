"""A member's document says what became of its update, and offers an upload only if it needs one."""

from collections import Counter
from dataclasses import replace

import pytest
from support.access_world import AGGREGATING, HOUR, World, large, series
from support.aliased_uploads import aliasing
from support.memory_store import MemoryStore
from support.stepped_series import update_key

from gradsharding._coordinator.members.keeper import POLL_SECONDS, AccessKeeper
from gradsharding._coordinator.members.receipts import CHECK_SECONDS
from gradsharding._coordinator.members.update_watch import WATCH_SECONDS
from gradsharding._coordinator.rounds.state.rejections import RejectedUpdate, RoundRejections
from gradsharding._shared.documents.invitation import Receipt
from gradsharding._shared.secure.roster import Roster
from gradsharding.errors import StoreRefused

KEY = update_key(1, "north")
CAUSE = "it lacks a tensor"
SMALL = large(1, model=replace(large(1).model, bytes=100))


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


class North:
    """The member north, and the runner that keeps its document."""

    def __init__(self, world, pointer, keeper=None):
        self.world = world
        self.pointer = pointer
        self.invitation = world.invite("north")
        self.keeper = keeper or world.keeper()
        self.keeper.announce(pointer)

    @property
    def receipts(self):
        return self.world.read(self.invitation).receipts

    @property
    def upload(self):
        return self.world.read(self.invitation).urls.updates[0].multipart.upload_id

    @property
    def open_uploads(self):
        return list(self.world.bucket.list_uploads(KEY))

    def complete(self, body=b"first"):
        bucket = self.world.bucket
        bucket.delete([KEY])  # the runner's client completes only under a free key
        bucket.complete_upload(KEY, self.upload, {1: bucket.put_part(KEY, self.upload, 1, body)})
        return bucket.stat(KEY).etag

    def renew(self, after=CHECK_SECONDS):
        self.world.clock.now += after
        self.keeper.renew(self.pointer)

    def poll(self, seconds):
        """Let time pass, and renew only when the keeper asks for it, as a runner does."""
        until = self.world.clock.now + seconds
        while self.world.clock.now < until:
            self.world.clock.now += self.keeper.delay(self.pointer)
            if self.keeper.is_due():
                self.keeper.renew(self.pointer)

    def reject(self, *etags):
        updates = tuple(RejectedUpdate(KEY, etag, CAUSE) for etag in etags)
        self.keeper.receipts.rejections = RoundRejections(self.pointer.round, updates)
        self.renew(after=0)


def test_removed_upload_is_reissued(world):
    north = North(world, large(1))
    removed = north.upload
    world.bucket.abort_upload(KEY, removed)
    north.renew()
    assert north.open_uploads == [north.upload] != [removed]
    assert north.receipts == ()


@pytest.mark.parametrize("idle_seconds", [700, 810, 920])
def test_idle_runner_notices_each_change_in_time(world, idle_seconds):
    north = North(world, large(1))
    north.poll(idle_seconds)
    etag = north.complete()
    north.poll(30)
    assert north.receipts == (Receipt(1, etag),)

    world.bucket.delete([KEY])
    north.poll(30)
    assert north.receipts == ()

    world.bucket.abort_upload(KEY, north.upload)
    north.poll(300)
    assert north.open_uploads == [north.upload]


def test_rejected_update_that_is_sent_again_unchanged_gets_another_upload_in_time(world):
    world.clock.now += -world.clock.now % CHECK_SECONDS  # far from the next periodic check
    north = North(world, large(1))
    etag = north.complete()
    north.reject(etag)
    north.poll(60)
    assert north.complete() == etag
    north.poll(30)
    assert north.open_uploads == [north.upload]


def test_new_runner_replaces_an_upload_that_its_predecessor_aborted_in_time(world):
    world.clock.now += -world.clock.now % CHECK_SECONDS  # far from the next periodic check
    north = North(world, large(1))
    world.bucket.abort_upload(KEY, north.upload)
    world.clock.now += 1
    north.keeper = world.keeper()
    north.poll(30)
    assert north.open_uploads == [north.upload]


def test_refused_listing_of_updates_does_not_hold_up_a_renewal(world):
    def refuse(operation, key):
        if (operation, key) == ("list", "1/updates/"):
            refused.append(key)
            raise StoreRefused("no listing", "AccessDenied")

    refused = []
    north = North(world, large(1))
    renew_at = world.read(north.invitation).renew_at
    world.store.before = refuse
    north.renew(after=HOUR / 2)
    assert refused
    assert world.read(north.invitation).renew_at > renew_at


def test_upload_that_is_listed_under_other_ids_lasts_until_it_ends(world):
    keeper = AccessKeeper(series(), (aliasing(world.bucket),) * 3, tuple, world.clock)
    north = North(world, large(1), keeper)
    first = north.upload
    for seconds in (CHECK_SECONDS, HOUR / 2):  # a check, then a renewal
        north.renew(after=seconds)
        assert north.open_uploads == [north.upload] == [first]

    world.bucket.create_upload(KEY)  # a stray must not pass for the removed upload
    world.bucket.abort_upload(KEY, first)
    north.renew()
    assert north.open_uploads == [north.upload] != [first]

    etag = north.complete()
    north.renew()
    assert (north.receipts, north.open_uploads) == ((Receipt(1, etag),), [])


def test_completed_upload_gets_a_receipt_and_keeps_its_id(world):
    north = North(world, large(1))
    completed = north.upload
    etag = north.complete()
    for seconds in (WATCH_SECONDS, HOUR / 2):
        north.renew(after=seconds)
        assert north.receipts == (Receipt(1, etag),)
        assert (north.upload, north.open_uploads) == (completed, [])
        north.keeper = world.keeper()


def test_new_invitation_offers_no_open_upload_for_a_stored_update(world):
    north = North(world, large(1))
    etag = north.complete()
    north.invitation = north.keeper.invite("north", large(1), HOUR, True).invitation
    assert north.receipts == (Receipt(1, etag),)
    assert north.upload
    assert north.open_uploads == []


def test_deleted_update_loses_its_receipt(world):
    north = North(world, large(1))
    north.complete()
    north.renew()
    world.bucket.delete([KEY])
    north.renew()
    assert (north.receipts, north.open_uploads) == ((), [north.upload])


def test_unusable_update_gets_an_upload_and_no_receipt(world):
    north = North(world, large(1))
    etag = north.complete()
    north.renew()
    north.keeper.announce(large(1, unusable=(etag,)))
    assert (north.receipts, north.open_uploads) == ((), [north.upload])


def test_late_upload_is_reissued_and_its_rejection_names_its_round(world):
    late = series(lateUpdates={"maxStaleness": 2})
    keeper = AccessKeeper(late, (world.bucket,) * 3, tuple, world.clock)
    north = North(world, large(2), keeper)
    world.bucket.abort_upload(KEY, north.upload)
    north.renew()
    assert north.open_uploads == [north.upload]
    etag = north.complete()
    north.reject(etag)
    assert north.receipts == (Receipt(1, etag, CAUSE),)


@pytest.mark.parametrize(("pointer", "requests"), [(SMALL, {}), (large(1), {"list_uploads": 2})])
def test_ten_minutes_of_waiting_cost_few_requests_and_no_write(world, pointer, requests):
    north = North(world, pointer)
    seen = world.record()
    for _ in range(120):
        north.renew(after=POLL_SECONDS)
    assert Counter(op for op, key in seen if "north" in key) == requests


def test_rejected_update_gets_an_upload_until_it_is_replaced(world):
    north = North(world, large(1))
    first = north.complete()
    north.reject(first)
    assert north.receipts == (Receipt(1, first, CAUSE),)
    assert north.open_uploads == [north.upload]
    world.bucket.abort_upload(KEY, north.upload)
    north.renew()
    assert north.open_uploads == [north.upload]
    second = north.complete(b"second")
    north.renew()  # the round's report is still about the first version
    assert (north.receipts, north.open_uploads) == ((Receipt(1, second),), [])
    seen = world.record()
    north.renew()
    assert not [op for op, _ in seen if op.startswith("put")]


def test_withdrawn_rejection_leaves_an_upload_that_may_be_in_use(world):
    north = North(world, large(1))
    etag = north.complete()
    north.reject(etag)
    offered = north.upload
    north.reject()
    assert (north.receipts, north.open_uploads) == ((Receipt(1, etag),), [offered])


def test_masked_update_gets_no_second_upload(world):
    class Everyone(Roster):
        names = ("north", "south")

    north = North(world, large(1, roster=object.__new__(Everyone)))
    etag = north.complete()
    north.reject(etag)
    assert (north.receipts, north.open_uploads) == ((Receipt(1, etag, CAUSE),), [])


@pytest.mark.parametrize("pointer", [SMALL, large(1)], ids=["put", "multipart"])
def test_rejection_outlasts_a_restart_and_an_invite_until_it_is_withdrawn(world, pointer):
    north, south = North(world, pointer), world.invite("south")
    world.bucket.put(KEY, b"first")
    etag = world.bucket.stat(KEY).etag
    north.reject(etag)
    north.keeper = world.keeper()
    north.renew()
    world.keeper().invite("north", pointer, HOUR, False)
    assert north.receipts == (Receipt(1, etag, CAUSE),)
    assert world.read(south).receipts == ()
    north.reject()
    assert not [receipt for receipt in north.receipts if receipt.rejection]


@pytest.mark.parametrize("change", [{"state": AGGREGATING}, {"round": 2}])
def test_rejection_ends_with_the_collection(world, change):
    north = North(world, SMALL)
    north.reject("etag")
    assert north.receipts == (Receipt(1, "etag", CAUSE),)
    north.keeper.renew(replace(SMALL, **change))
    assert north.receipts == ()
