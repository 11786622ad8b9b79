"""A step back of the runner's clock lengthens no pause."""

from simulation.outages import FUNCTIONS, Fault

from gradsharding.errors.reason import Reason

HOUR = 3600


def step_back_between_invocations(world):
    """Do so while the round reads its records, when a pause is scheduled but has not begun."""
    scheduler = world.scheduler
    before_request = world.store.before
    stepped_after = {0}

    def step_back(operation, key):
        invocations = scheduler.counts["invocation"]
        if operation == "list" and "/model" in key and invocations not in stepped_after:
            stepped_after.add(invocations)
            world.jump_clock(-HOUR)
        before_request(operation, key)

    world.store.before = step_back


def test_shard_is_retried_on_time(start_real):
    world = start_real(rounds=1)
    world.run_until(lambda: world.scheduler.counts["invocation"])
    begun = world.scheduler.now
    world.outages.begin(Fault.FULL, 40, [FUNCTIONS])  # longer than the shard's attempts
    step_back_between_invocations(world)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1]
    assert world.attendance.clock_jumps >= 3 * HOUR
    assert world.scheduler.now - begun < 200
