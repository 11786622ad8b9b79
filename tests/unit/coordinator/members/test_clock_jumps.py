"""Invitations and evaluations of a runner whose clock is wrong, or whose store hangs."""

from datetime import timedelta

import pytest
from support.access_world import HOUR, POINTER, World, series
from support.memory_store import MemoryStore

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._coordinator.series.stepping.step import SeriesStepper
from gradsharding._shared.documents.invitation import Revocation

DAY = 24 * HOUR


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def serve(world, stepper, seconds):
    for _ in range(seconds // 60):
        world.clock.now += 60
        if stepper.poll() is None:
            stepper.step(series(), {}, (-1, 1))


def started(world):
    stepper = SeriesStepper(world.session(series()), in_process=True)
    stepper.step(series(), {}, (-1, 1))
    stepper.poll()
    return stepper


@pytest.mark.parametrize(("jump", "direction"), [(-DAY, "behind"), (DAY, "ahead of")])
def test_invitation_follows_the_clock_of_the_store(world, jump, direction):
    invitation = world.invite("north")
    stepper = started(world)
    world.clock.now += jump
    world.store.now = lambda: world.clock.now - jump
    # A bucket learns of the difference only from its next response.
    world.store.after = lambda *_: setattr(world.bucket, "clock_offset", timedelta(seconds=-jump))
    serve(world, stepper, 50 * 60)
    assert HOUR / 2 < world.read(invitation).invitation.expires - world.store.now() <= HOUR
    assert stepper.session.expired_members == ()
    (warning,) = stepper.session.maintain().warnings
    assert warning.code == "ClockSkew"
    assert f"1,440 min {direction}" in warning.message


def test_step_back_of_both_clocks_delays_no_renewal_or_revocation(world):
    invitation = world.invite("north")
    stepper = started(world)
    world.clock.now -= DAY
    serve(world, stepper, HOUR)
    assert HOUR / 2 < world.read(invitation).invitation.expires - world.clock.now <= HOUR
    stepper.step(series(["south"]), {}, (-1, 1))
    assert isinstance(world.read(invitation), Revocation)


@pytest.mark.parametrize(
    ("wall_seconds", "monotonic_seconds", "is_due"),
    [(0, 0, False), (HOUR / 2, 0, True), (-DAY, 600, True)],
    ids=["at once", "after sleep", "after a step back"],
)
def test_pass_is_due_by_either_clock(world, wall_seconds, monotonic_seconds, is_due):
    world.invite("north")
    elapsed = 0
    buckets = (world.bucket,) * 3
    keeper = AccessKeeper(series(), buckets, tuple, world.clock, monotonic=lambda: elapsed)
    keeper.renew(None)
    world.clock.now += wall_seconds
    elapsed += monotonic_seconds
    assert keeper.is_due() is is_due


def test_hang_takes_no_time_from_evaluations(world):
    session = world.session(series(evaluation={"deadlineSeconds": 60}))
    world.open(session)
    delays = iter([100])

    def hang(_operation, key):
        if key == POINTER:
            world.clock.now += next(delays, 0)

    world.store.before = hang
    session.request_renewal()
    session.renew_access()
    assert next(delays, None) is None
    assert session.awaited_evaluations == ("north", "south")
    world.clock.now += 60
    session.renew_access()
    assert session.awaited_evaluations is None
