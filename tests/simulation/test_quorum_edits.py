"""A lower quorum reaches a round that is stuck, and leaves a healthy one alone."""

from simulation.features import members, secure

from gradsharding.reason import Reason


def count_updates(world, number):
    return len(world.ledger.participants(number))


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
    world.run_until(lambda: world.status and world.status.reason is Reason.MEMBERS_SILENT)
    world.lower_min_count(3)
    assert world.settle() is Reason.FINISHED
    assert (world.ledger.counted, count_updates(world, 2)) == ([2], 3)
