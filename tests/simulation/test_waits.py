"""A series waits only where waiting can help. The real loops run here, and ``stalls`` checks them."""

import pytest
from simulation.features import (
    DEADLINE_SECONDS,
    LONG_DEADLINE_SECONDS,
    UPDATES_BUCKET,
    members,
    secure,
)
from simulation.outages import Fault
from simulation.scheduler import Violation

from gradsharding.errors.reason import Reason

LATE = {"members": members("abc"), "lateUpdates": {"maxStaleness": 2}}
SECURE = secure("abc") | {"min_count": 3}

only_run = pytest.mark.parametrize("start_real", ["run"], indirect=True)


def sites_in(world, number):
    return sorted(training.site for training in world.ledger.participants(number))


def await_silence(world):
    world.run_until(lambda: world.status and world.status.reason is Reason.MEMBERS_SILENT)


@pytest.mark.parametrize(
    "response", ["empty_rounds", pytest.param("damaged_rounds", marks=pytest.mark.soak)]
)
def test_round_that_enough_sites_have_answered_gives_up_on_a_member_that_left(start_real, response):
    world = start_real(rounds=2, members=members("abc"))
    world.sites["c"].leave()
    getattr(world.sites["b"], response).add(1)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [2]


@pytest.mark.parametrize("restarts", [False, True])
def test_skipped_rounds_lengthen_the_wait_for_a_member_that_is_away(start_real, restarts):
    world = start_real(rounds=3, members=members("abc"))
    world.sites["b"].empty_rounds = {1, 2, 3}
    world.sites["c"].stop()
    for _ in range(4):
        world.scheduler.run(3.5 * LONG_DEADLINE_SECONDS)
        if restarts:
            world.start_runner()
    world.start_site("c")
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [3]
    assert sites_in(world, 3) == ["a", "c"]


def test_success_shortens_the_wait_again(start_real):
    world = start_real(rounds=4, members=members("abc"))
    world.sites["c"].leave()
    world.sites["b"].empty_rounds = {1, 3}
    world.scheduler.run(9 * LONG_DEADLINE_SECONDS, lambda: world.ledger.counted)
    world.scheduler.run(4.5 * LONG_DEADLINE_SECONDS)
    assert world.pointer.round == 4
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [2, 4]


def test_lowered_min_count_ends_the_wait_for_a_member_that_left(start_real):
    world = start_real(rounds=1)
    world.sites["b"].leave()
    await_silence(world)
    world.lower_min_count(1)
    assert world.settle() is Reason.FINISHED
    assert sites_in(world, 1) == ["a"]


def test_quorum_that_fills_the_bucket_of_the_updates_closes_its_round(start_real):
    world = start_real(rounds=1, members=members("abc"), updates_bucket=UPDATES_BUCKET)
    world.outages.quota = 2
    assert world.settle() is Reason.FINISHED
    assert len(sites_in(world, 1)) == 2


def test_quorum_waits_for_the_third_site_while_the_whole_store_is_nearly_full(start_real):
    world = start_real(rounds=1, members=members("abc"), updates_bucket=UPDATES_BUCKET)
    world.sites["c"].training_seconds = 20
    world.run_until(lambda: len(world.ledger.stored_updates(1)) == 2)
    world.outages.begin(Fault.NEARLY_FULL, 3 * LONG_DEADLINE_SECONDS)
    world.scheduler.run(world.outages.seconds_left)
    assert world.settle() is Reason.FINISHED
    assert sites_in(world, 1) == ["a", "b", "c"]


def reject_late_update_of_c(world):
    """Let round 2 need c, whose update for round 1 arrives late and damaged."""
    world.sites["c"].extra_seconds[1] = 1.2 * LONG_DEADLINE_SECONDS
    world.sites["c"].damaged_rounds = {1}
    world.run_until(lambda: "b" in world.ledger.stored_updates(1))
    world.sites["b"].leave()


def test_site_whose_late_update_is_rejected_trains_again(start_real):
    world = start_real(rounds=2, **LATE)
    reject_late_update_of_c(world)
    assert world.settle() is Reason.FINISHED
    assert sites_in(world, 2) == ["a", "c"]


@only_run
def test_invariant_notices_a_wait_that_the_present_sites_could_end(start_real):
    world = start_real(rounds=1)
    world.outages.quota = 1  # no series could go on, but the invariant takes a quota for enough
    with pytest.raises(Violation, match="round 1 still waits"):
        world.settle()


def test_site_that_restarts_while_a_secure_round_awaits_keys_enters_it_again(start_real):
    world = start_real(rounds=1, **SECURE)
    world.outages.begin(Fault.DOWN, 1.2 * LONG_DEADLINE_SECONDS, ["c"])
    await_silence(world)
    world.sites["a"].start()
    assert world.settle() is Reason.FINISHED
    assert sites_in(world, 1) == ["a", "b", "c"]


def test_evaluations_freeze_and_invitations_are_renewed_during_a_long_wait(start):
    lifetime = 60
    fields = {"members": members("ab"), "evaluation": {"deadlineSeconds": 8}}
    world = start(rounds=2, min_count=2, onSilentMembers="Wait", **fields)
    for name in "ab":
        world.start_site(name, lifetime)
    world.run_until(lambda: "b" in world.ledger.stored_updates(1))
    world.sites["b"].stop()
    world.scheduler.run(2 * lifetime)
    assert world.ledger.frozen == [0, 1]
    assert list(world.ledger.records[1]["sites"]) == ["a"]

    world.sites["b"].start()  # it has missed the renewals of its invitation
    world.scheduler.run(DEADLINE_SECONDS)
    assert world.status.reason is Reason.MEMBERS_SILENT

    world.start_site("b")
    assert world.settle() is Reason.FINISHED
    assert sites_in(world, 2) == ["a", "b"]
    assert world.sites["a"].final_model == 2
