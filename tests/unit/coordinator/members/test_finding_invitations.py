"""A runner that rarely lists the access documents still finds and revokes invitations."""

import pytest
from support.access_world import POINTER, World, series
from support.memory_store import MemoryStore

from gradsharding._coordinator.members.keeper import LISTING_SECONDS, POLL_SECONDS
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.invitation import Revocation
from gradsharding.errors import StoreUnreachable

SIGNAL = f"{POINTER}.access/.invited.json"


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


@pytest.fixture
def session(world):
    """A runner whose listings have backed off."""
    session = world.session(series())
    world.open(session)
    poll_for(world, session, 4 * LISTING_SECONDS)
    return session


def poll_for(world, session, seconds):
    end = world.clock.now + seconds
    while world.clock.now <= end:
        world.clock.now += session.renew_access()


def invite_without_signal(world):
    invitation = world.invite("north")
    world.bucket.delete([SIGNAL])
    return invitation


def test_poll_makes_one_read(world, session):
    requests = world.record()
    session.renew_access()
    assert requests == [("stat", SIGNAL)]


def test_signal_reveals_an_invitation_at_the_next_poll(world, session):
    north = world.invite("north")
    poll_for(world, session, POLL_SECONDS)
    assert world.read(north).runner["admitted"] is not None


def test_listing_finds_an_invitation_without_a_signal(world, session):
    north = invite_without_signal(world)
    poll_for(world, session, LISTING_SECONDS)
    assert world.read(north).runner["admitted"] is not None


def test_removal_revokes_an_invitation_that_the_runner_has_not_seen(world, session):
    north = invite_without_signal(world)
    world.clock.now += 1
    session.update(series(["south"]))
    session.renew_access()
    assert isinstance(world.read(north), Revocation)


def test_invite_warns_and_works_if_the_signal_cannot_be_written(world, session):
    def fail_signal(operation, key):
        if (operation, key) == ("put", SIGNAL):
            raise StoreUnreachable("connection reset")

    world.store.before = fail_signal
    issued = MemberServices(series(), *(world.bucket,) * 3, world.clock).invite(
        "north", 3600, False
    )
    north = issued.invitation
    [warning] = issued.warnings
    assert "'north'" in warning.message
    assert "connection reset" in warning.message
    assert north.token not in warning.message
    assert POINTER in world.reads(north)
    poll_for(world, session, LISTING_SECONDS)
    assert world.read(north).runner["admitted"] is not None
