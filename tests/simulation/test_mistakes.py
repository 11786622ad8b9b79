"""Both runners warn about an outdated spec and about failing rounds, and otherwise stay quiet."""

import pytest
from simulation.features import MOMENTUM, members, secure
from simulation.ledger import model_key

from gradsharding.reason import Reason, WarningCode

MISTAKES = (WarningCode.PROTECTION_REMOVED, WarningCode.ROUNDS_CUT_OFF, WarningCode.ROUNDS_FAILING)
CLIPPED = {"clipping": {"maxNorm": 1e6}}
"""It clips nothing, so the oracle still holds."""


def warned(world):
    standing = world.status and world.status.standing
    warnings = standing.warnings if standing else ()
    return {warning.code: warning.message for warning in warnings if warning.code in MISTAKES}


def set_aggregation(world, aggregation):
    world.edit(template=world.spec["template"] | {"aggregation": aggregation})


def fail_from_round_2(world, until):
    world.reach(2)
    world.stop_sites()
    world.reach(until)
    world.scheduler.run(2)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("number", [1, 2])
def test_removed_protection_is_reported_before_the_round_closes(start, number, restarts):
    world = start(aggregation=MOMENTUM | CLIPPED)
    world.reach(number)
    world.stop_sites()
    set_aggregation(world, MOMENTUM)
    if restarts:
        world.start_runner()
    world.run_until(lambda: warned(world))
    assert "maxNorm" in warned(world)[WarningCode.PROTECTION_REMOVED]
    assert world.pointer.collects(number)
    set_aggregation(world, MOMENTUM | CLIPPED)
    world.run_until(lambda: world.status is not None)
    assert not warned(world)


def test_added_or_changed_protection_is_quiet(start):
    world = start(aggregation=MOMENTUM)
    for number, max_norm in enumerate([1e6, 1e7], 1):
        world.reach(number)
        set_aggregation(world, MOMENTUM | {"clipping": {"maxNorm": max_norm}})
    assert world.settle() is Reason.FINISHED
    assert not warned(world)


@pytest.mark.parametrize("restarts", [False, True])
def test_fewer_rounds_than_have_started_are_reported(start, restarts):
    world = start(rounds=5)
    for site in world.sites.values():
        site.training_seconds = 6
    world.reach(4)
    world.scheduler.run(3)
    world.edit(rounds=2)
    if restarts:
        world.start_runner()
    world.run_until(lambda: warned(world))
    assert "round 2" in warned(world)[WarningCode.ROUNDS_CUT_OFF]
    assert restarts or world.pointer.collects(4)
    world.edit(rounds=5)
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert not warned(world)


def test_fewer_rounds_that_keep_the_open_one_are_quiet(start):
    world = start(rounds=5)
    world.reach(2)
    world.edit(rounds=2)
    assert world.settle() is Reason.FINISHED
    assert not warned(world)


def test_cut_off_at_a_pruned_model_advises_more_rounds(start):
    world = start(rounds=6, retention={"rounds": 2})
    world.reach(5)
    world.run_until(lambda: model_key(2) not in world.ledger.objects)
    world.edit(rounds=2)
    world.start_runner()
    world.run_until(lambda: world.status and world.status.reason is Reason.MODEL_MISSING)
    assert "spec.rounds" in world.status.message
    assert "manifest" not in world.status.message


def test_third_failure_names_the_last_model_until_the_series_goes_back(start):
    world = start(rounds=7, onRoundFailure="Skip")
    fail_from_round_2(world, until=4)
    assert not warned(world)
    world.reach(5)
    world.run_until(lambda: warned(world))
    assert "add 1 or an earlier round" in warned(world)[WarningCode.ROUNDS_FAILING]
    world.discard(1)
    world.reach(6)
    world.run_until(lambda: world.status is not None)
    assert not warned(world)


def test_series_outlasts_failing_rounds(start):
    world = start(rounds=7, onRoundFailure="Skip")
    fail_from_round_2(world, until=6)
    assert warned(world)
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert not warned(world)


@pytest.mark.parametrize(
    "fields",
    [{"compression": "Int8", "members": members("ab")}, secure("abc")],
    ids=["compressed", "secure"],
)
def test_restarted_series_is_quiet(start_real, fields):
    world = start_real(**fields)
    world.reach(2)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert not warned(world)
