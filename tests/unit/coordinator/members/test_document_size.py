"""A series is rejected before its access documents outgrow what sites can read."""

import re
from dataclasses import replace

import pytest
from support.access_world import HOUR, World, large, series
from support.memory_store import MemoryBucket, MemoryStore
from support.stepped_series import model_key

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.session import SeriesBlocked, SeriesSession
from gradsharding._shared.store.credentials import Credentials
from gradsharding._shared.store.wire.requests import MAX_BODY
from gradsharding.errors import ResourceError
from gradsharding.errors.reason import Reason

MODEL_BYTES = 140 * 10**9
SESSION = Credentials("temporary", "secret", "t" * 1500)


class LargeModel(MemoryBucket):
    """Reports a huge initial model, and signs URLs that contain the session token, as S3's do."""

    def stat(self, key, version_id=None):
        info = super().stat(key, version_id)
        return replace(info, size=MODEL_BYTES) if key == model_key(0) else info

    def presign(self, method, key, lifetime, query):
        token = self.signing_credentials().session_token or ""
        return f"{super().presign(method, key, lifetime, query)}&token={token}"


@pytest.fixture
def world():
    with MemoryStore() as store:
        world = World(store)
        world.bucket = LargeModel(store, "federation", world.bucket.origin)
        yield world


def late(max_staleness):
    return series(rounds=50, lateUpdates={"maxStaleness": max_staleness})


def start(world, spec):
    session = SeriesSession(spec, world.bucket, world.bucket, world.bucket, world.clock)
    session.observe()
    return session.start_round(resume=True)


def test_invite_names_a_max_staleness_whose_document_fits(world):
    world.store.credentials = SESSION
    with pytest.raises(ResourceError, match=r"maxStaleness is 32.*session token") as caught:
        MemberServices(late(32), *(world.bucket,) * 3, world.clock).invite("north", HOUR, False)
    assert not list(world.bucket.list("latest.json"))
    spec = late(int(re.search(r"maxStaleness of at most (\d+)", str(caught.value))[1]))
    world.invite("north", spec)
    keeper = AccessKeeper(spec, (world.bucket,) * 3, tuple, world.clock)
    keeper.announce(large(40, model=replace(large(1).model, bytes=MODEL_BYTES)))
    [document] = world.bucket.list("latest.json.access/north/")
    assert 0.75 * MAX_BODY < document.size <= MAX_BODY


def test_round_does_not_start_if_the_runners_urls_are_too_long(world):
    spec = late(20)
    world.invite("north", spec)
    world.store.credentials = SESSION
    with pytest.raises(SeriesBlocked, match="maxStaleness is 20") as caught:
        start(world, spec)
    assert caught.value.reason is Reason.INVALID_SPEC


def test_series_without_invitations_has_no_limit(world):
    world.store.credentials = SESSION
    assert start(world, late(32)).output.key == model_key(1)
