"""Members get multipart uploads also for updates that a single PUT could carry."""

import json
from dataclasses import replace

import pytest
from support.access_world import World, large, series
from support.memory_store import MemoryStore
from support.stepped_series import update_key

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._coordinator.rounds.state.rejections import RejectedUpdate, RoundRejections
from gradsharding._shared.documents.invitation import Receipt
from gradsharding._shared.transfer_sizes import part_size
from gradsharding.client import UrlAccess
from gradsharding.errors import StoreRefused

MIB = 1 << 20
KEY = update_key(1, "north")


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def pointer(number, size=48 * MIB):
    return large(number, model=replace(large(number).model, bytes=size))


def uploads(world, invitation):
    updates = world.read(invitation).urls.updates
    return {update.round: update.multipart and update.multipart.upload_id for update in updates}


def test_small_model_gets_no_upload(world):
    invitation = world.invite("north")
    world.keeper().announce(pointer(1, 10 * MIB - 1))
    assert uploads(world, invitation) == {1: None}


@pytest.mark.parametrize("model", [48 * MIB, 700 * MIB, 1280 * MIB, 5120 * MIB])
def test_invited_site_cuts_updates_as_one_with_credentials_does(world, model):
    invitation = world.invite("north")
    world.keeper().announce(pointer(1, model))
    urls = world.read(invitation).urls
    upload = uploads(world, invitation)[1]
    for size in (model // 2, model + 1000, 3 * model):
        assert UrlAccess(urls, "federation").cut(KEY, size, 1) == (part_size(size), upload)
    assert len(urls.updates[0].multipart.parts) <= (80 if model <= 1280 * MIB else 256)


@pytest.mark.parametrize(
    ("model", "changes", "is_fallback"),
    [(48 * MIB - 1, {}, True), (48 * MIB, {}, False), (20 * MIB, {"maxRequestMiB": 8}, False)],
)
def test_released_sites_see_no_fallback_parts(world, model, changes, is_fallback):
    invitation = world.invite("north")
    keeper = world.keeper()
    keeper.update(series(**changes))
    keeper.announce(pointer(1, model))
    stored = json.loads(world.bucket.get(world.key(invitation.url)))
    assert (stored["urls"]["updates"][0]["multipart"] is None) == is_fallback
    world.assert_uploads_are_those_of(invitation)
    keeper.announce(pointer(2, model))
    assert not world.bucket.list_uploads(KEY)


def test_edited_limit_reaches_the_open_round(world):
    invitation = world.invite("north")
    keeper = world.keeper()
    keeper.announce(pointer(1, 8 * MIB))
    keeper.update(series(maxRequestMiB=5))
    keeper.renew(pointer(1, 8 * MIB))
    (upload,) = world.bucket.list_uploads(KEY)
    access = UrlAccess(world.read(invitation).urls, "federation")
    assert access.cut(KEY, 8 * MIB, 1) == (5 * MIB, upload)


def test_limit_that_cannot_hold_the_model_leaves_the_documents_usable(world, caplog):
    invitation = world.invite("north")
    keeper = world.keeper()
    keeper.update(series(maxRequestMiB=5))
    keeper.announce(pointer(1, 60 << 30))
    multipart = world.read(invitation).urls.updates[0].multipart
    assert multipart.part_bytes * len(multipart.parts) >= 60 << 30
    assert "maxRequestMiB" in caplog.text


def test_rejected_update_gets_another_upload(world):
    invitation = world.invite("north")
    keeper = world.keeper()
    keeper.announce(pointer(1))
    first = uploads(world, invitation)[1]
    world.bucket.complete_upload(KEY, first, {1: world.bucket.put_part(KEY, first, 1, b"bad")})
    etag = world.bucket.stat(KEY).etag
    keeper.receipts.rejections = RoundRejections(1, (RejectedUpdate(KEY, etag, "invalid"),))
    keeper.renew(pointer(1))
    assert world.read(invitation).receipts == (Receipt(1, etag, "invalid"),)
    assert list(world.bucket.list_uploads(KEY)) == [uploads(world, invitation)[1]]


def test_late_upload_continues_until_its_round_is_out_of_reach(world):
    spec = series(lateUpdates={"maxStaleness": 1})
    invitation = world.invite("north", spec)
    keeper = AccessKeeper(spec, (world.bucket,) * 3, tuple, world.clock)
    keeper.announce(pointer(1))
    first = uploads(world, invitation)[1]
    keeper.announce(pointer(2))
    assert uploads(world, invitation)[1] == first
    assert list(world.bucket.list_uploads(KEY)) == [first]
    keeper.announce(pointer(3))
    assert not world.bucket.list_uploads(KEY)


@pytest.mark.parametrize("denied", ["list_uploads", "create_upload"])
def test_runner_without_permission_falls_back_to_a_put_if_that_suffices(world, caplog, denied):
    def refuse(operation, _key):
        if operation == denied:
            raise StoreRefused("denied", "AccessDenied")

    invitation = world.invite("north")
    keeper = world.keeper()
    world.store.before = refuse
    keeper.announce(pointer(1, 20 * MIB))
    assert "s3:ListBucketMultipartUploads" not in caplog.text
    for number in (2, 3):
        keeper.announce(pointer(number))
        assert uploads(world, invitation) == {number: None}
    assert caplog.text.count("s3:ListBucketMultipartUploads") == 1
    with pytest.raises(StoreRefused):
        keeper.announce(large(4))
