"""A series opens its next round without waiting for the cleanup, which still always happens."""

import pytest
from simulation.ledger import model_key
from simulation.world import MAIN

from gradsharding._coordinator.series.housekeeping.retention import MARKER_SUFFIX
from gradsharding.errors import StoreUnreachable
from gradsharding.errors.reason import Reason


def working_objects(world, number):
    return [key for key in world.ledger.objects if key.startswith(f"{model_key(number)}.round/")]


def fail_cleanup(world, number):
    """Fail the deletion of a round's working objects, and return a function that ends the fault."""
    before = world.store.before

    def fail(operation, key):
        before(operation, key)
        if operation == "delete" and key.startswith(f"{model_key(number)}.round/"):
            raise StoreUnreachable("no connection")

    world.store.before = fail
    return lambda: setattr(world.store, "before", before)


def test_next_round_opens_before_the_cleanup_ends(start):
    world = start(rounds=2)
    repair = fail_cleanup(world, 1)
    world.reach(2)
    assert working_objects(world, 1)
    repair()
    assert world.settle() is Reason.FINISHED
    assert working_objects(world, 1) == working_objects(world, 2) == []


@pytest.mark.parametrize("number", [1, 2])
def test_runner_that_dies_before_the_cleanup_leaves_nothing(start, number):
    world = start(rounds=2)
    repair = fail_cleanup(world, number)
    world.run_until(lambda: number in world.ledger.counted)
    world.scheduler.run(3)
    world.stop_runner(MAIN)
    repair()
    assert working_objects(world, number)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert working_objects(world, 1) == working_objects(world, 2) == []


def test_retention_keeps_the_model_of_a_round_that_has_not_cleaned_up(start):
    """Without its model, the round would take its working objects for unfinished work."""
    world = start(rounds=4, retention={"rounds": 2})
    repair = fail_cleanup(world, 1)
    world.reach(2)
    world.scheduler.check = lambda: None  # the fault holds up the series, as it should
    world.scheduler.run(120)
    assert working_objects(world, 1)
    assert model_key(1) in world.ledger.objects
    repair()
    assert world.settle() is Reason.FINISHED
    assert model_key(1) not in world.ledger.objects
    assert working_objects(world, 1) == [model_key(1) + MARKER_SUFFIX]
