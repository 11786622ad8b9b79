"""The runner does not rely on a listing of uploads, which MinIO reads from one server's drive."""

import json
from dataclasses import replace

import pytest
from support.access_world import World, large, series
from support.lost_quorum import LostQuorum
from support.memory_store import MemoryStore
from support.stepped_series import model_key, update_key

from gradsharding._coordinator.members.receipts import CHECK_SECONDS

KEY = update_key(1, "north")


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def open_round(world, pointer):
    """Return the runner's keeper and the ID of north's upload."""
    world.invite("north")
    keeper = world.keeper()
    keeper.announce(pointer)
    keeper.renew(pointer)
    (upload,) = world.bucket.list_uploads(KEY)
    return keeper, upload


def open_uploads(world):
    uploads = world.store.content("federation").uploads
    return [name for name, upload in uploads.items() if upload.key == KEY]


@pytest.mark.parametrize("event", ["next round", "revocation"])
def test_unlisted_upload_is_aborted(world, event):
    keeper, upload = open_round(world, large(1))
    LostQuorum(world.bucket).unlisted.add(upload)
    if event == "revocation":
        keeper.update(series(["south"]))
    keeper.announce(large(2))
    assert open_uploads(world) == []


def test_unlisted_upload_keeps_its_parts_while_its_round_collects(world):
    keeper, upload = open_round(world, large(1))
    LostQuorum(world.bucket).unlisted.add(upload)
    for seconds in (CHECK_SECONDS, 1500):  # a check, and then a renewal
        world.clock.now += seconds
        keeper.renew(large(1))
        assert open_uploads(world) == [upload]


@pytest.mark.parametrize(("etag", "aborts"), [("0a-4", 0), ("0a", 1)], ids=["parts", "one PUT"])
def test_upload_of_an_update_that_arrived_in_parts_costs_no_abort(world, etag, aborts):
    session = world.session(series())
    world.open(session)
    world.commit(session)
    key = model_key(1) + ".manifest.json"
    manifest = json.loads(world.bucket.get(key))
    manifest["participants"][0]["etag"] = etag
    world.bucket.put(key, json.dumps(manifest).encode())
    world.bucket.delete([KEY])
    keeper, upload = open_round(world, large(1))
    world.bucket.abort_upload(KEY, upload)
    requests = world.record()
    keeper.announce(large(2, model=replace(large(1).model, key=model_key(1))))
    assert requests.count(("abort_upload", KEY)) == aborts
