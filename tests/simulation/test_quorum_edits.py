"""A lower quorum reaches a round that is stuck, and leaves a healthy one alone."""

import pytest
from simulation.features import members, secure
from simulation.outages import SITES, Fault

from gradsharding.errors.reason import Reason


def count_updates(world, number):
    return len(world.ledger.participants(number))


def wait_for_advice(world, advice):
    world.run_until(lambda: world.status and world.status.reason is Reason.MEMBERS_SILENT)
    if world.mode == "run":  # the simulated operator keeps only the reason
        assert f"If they have left, {advice}" in world.status.message


def test_update_stays_if_one_edit_removes_a_member_and_lowers_min_count(start_real):
    world = start_real(rounds=1)
    world.sites["b"].leave()
    world.run_until(lambda: world.ledger.stored_updates(1))
    template = world.spec["template"]
    updates = template["updates"] | {"minCount": 1}
    world.edit(members=members("a"), template=template | {"updates": updates})
    assert world.settle() is Reason.FINISHED
    assert (count_updates(world, 1), len(world.ledger.trainings)) == (1, 1)


def test_round_that_is_not_stuck_keeps_its_min_count(start_real):
    world = start_real(rounds=1)
    world.sites["b"].training_seconds = 30
    world.reach(1)
    world.run_until(lambda: world.ledger.stored_updates(1))
    world.lower_min_count(1)
    world.scheduler.run(10)
    assert world.pointer.min_count == 2
    assert world.settle() is Reason.FINISHED
    assert count_updates(world, 1) == 2


def test_secure_round_fails_instead_of_lowering_its_quorum(start_real):
    world = start_real(rounds=2, min_count=4, **secure("abcd"))
    world.sites["d"].leave()
    wait_for_advice(world, "lower minCount")
    world.lower_min_count(3)
    assert world.settle() is Reason.FINISHED
    assert (world.ledger.counted, count_updates(world, 2)) == ([2], 3)


@pytest.mark.parametrize(
    ("names", "remaining", "advice"), [("abc", "abd", "replace"), ("abcde", "abc", "remove")]
)
def test_advice_ends_a_wait_for_the_threshold(start_real, names, remaining, advice):
    world = start_real(rounds=2, **secure(names))
    for name in set(names) - set(remaining):
        world.sites[name].leave()
    wait_for_advice(world, advice)
    world.edit(**secure(remaining))
    world.lost_rounds.excused.add(1)  # too few members of its roster remain
    world.stop_sites()
    world.reach(2)
    world.start_sites()  # they pin the new roster
    assert world.settle() is Reason.FINISHED
    assert (world.ledger.counted, count_updates(world, 2)) == ([2], 3)


def test_secure_round_outlasts_an_outage_after_a_removal_lowers_the_threshold(start_real):
    world = start_real(rounds=1, **secure("abcde"))
    world.sites["e"].leave()
    deadline = world.spec["template"]["updates"]["deadlineSeconds"]
    world.outages.begin(Fault.DOWN, 3 * deadline, [SITES])
    world.reach(1)
    world.scheduler.run(1)
    roster = world.pointer.roster
    world.edit(**secure("abcd"))
    assert (roster.threshold, world.series.roster.threshold) == (4, 3)
    assert world.settle() is Reason.FINISHED
    assert (world.ledger.counted, count_updates(world, 1)) == ([1], 4)
