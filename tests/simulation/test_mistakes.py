"""Both runners notice an outdated spec and failing rounds, and otherwise stay quiet."""

import pytest
from simulation.features import DEADLINE_SECONDS, MOMENTUM, members, secure
from simulation.ledger import model_key

from gradsharding.errors.reason import Reason, WarningCode

MISTAKES = (WarningCode.PROTECTION_REMOVED, WarningCode.ROUNDS_FAILING)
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


def refusal(world):
    world.run_until(lambda: world.status and world.status.reason is Reason.INVALID_SPEC)
    return world.status.message


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("rounds", [1, 3])
def test_fewer_rounds_than_have_started_are_refused(start, rounds, restarts):
    world = start(rounds=5, retention={"rounds": 2})
    world.reach(4)
    world.edit(rounds=rounds)
    if restarts:
        world.start_runner()
    assert "at least 4" in refusal(world)
    assert world.settle() is Reason.INVALID_SPEC
    assert (world.pointer.round, world.pointer.model.key) == (4, model_key(3))
    world.edit(rounds=4)
    assert world.settle() is Reason.FINISHED
    assert world.pointer.model.key == model_key(4)


def test_fewer_rounds_do_not_change_a_finished_series(start):
    world = start(rounds=3)
    assert world.settle() is Reason.FINISHED
    final = world.pointer
    world.edit(rounds=2)
    assert "at least 3" in refusal(world)
    assert world.pointer == final


@pytest.mark.parametrize("rounds", [1, 2])
def test_series_ends_earlier_once_the_later_rounds_are_discarded(start, rounds):
    world = start(rounds=5)
    world.reach(3)
    world.stop_sites()
    world.edit(rounds=rounds)
    assert f"add {rounds + 1} to spec.discardedRounds" in refusal(world)
    world.discard(rounds + 1)
    assert world.settle() is Reason.FINISHED
    assert world.pointer.model.key == model_key(rounds)


def test_fewer_rounds_may_cut_off_a_failed_round(start):
    world = start(rounds=5)
    world.reach(2)
    world.stop_sites()
    assert world.settle() is Reason.ROUND_FAILED
    world.edit(rounds=1)
    assert world.settle() is Reason.FINISHED


def test_indented_discards_are_refused(start):
    world = start(rounds=4)
    world.reach(3)
    world.edit(trainerSettings={"discardedRounds": [2]})
    assert "spec.discardedRounds" in refusal(world)
    world.scheduler.run(30)
    assert world.pointer.round == 3
    world.discard(2, trainerSettings=None)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 4]


def test_fewer_rounds_that_keep_the_open_one_are_quiet(start):
    world = start(rounds=5)
    world.reach(2)
    world.edit(rounds=2)
    assert world.settle() is Reason.FINISHED
    assert not warned(world)


@pytest.mark.parametrize(("rounds", "reason"), [(3, Reason.FINISHED), (4, Reason.ROUND_FAILED)])
def test_series_fails_if_it_ends_with_three_failed_rounds(start, rounds, reason):
    world = start(rounds=rounds, onRoundFailure="Skip")
    world.reach(2)
    world.stop_sites()
    assert world.settle() is reason
    assert world.pointer.model.key == model_key(1)
    assert (model_key(1) in world.status.message) is (reason is Reason.ROUND_FAILED)
    world.start_runner()
    assert world.settle() is reason
    world.edit(rounds=rounds + 1)
    world.reach(rounds + 1)
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, rounds + 1]


def test_series_waits_for_slow_sites_by_default(start):
    world = start(rounds=2, onRoundFailure="Skip", onSilentMembers=None)
    for site in world.sites.values():
        site.training_seconds = 2.5 * DEADLINE_SECONDS
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2]


@pytest.mark.parametrize(("metric", "mode"), [("accuracy", "Max"), ("loss", "Min")])
def test_new_series_needs_the_mode_of_its_best_metric(start, metric, mode):
    world = start(best={"metric": metric})
    assert "spec.best.mode" in refusal(world)
    assert list(world.ledger.objects) == [model_key(0)]
    world.edit(best={"metric": metric, "mode": mode})
    assert world.settle() is Reason.FINISHED


def test_series_that_has_begun_finishes_without_the_mode(start):
    world = start(best={"metric": "loss", "mode": "Min"})
    world.reach(1)
    world.edit(best={"metric": "loss"})
    world.start_runner()
    assert world.settle() is Reason.FINISHED


def test_secure_series_does_not_discard_a_successful_round(start_real):
    world = start_real(rounds=3, **secure("abc"))
    world.reach(2)
    world.edit(discardedRounds=[1])
    world.run_until(lambda: world.pointer.has_ended)
    world.run_until(lambda: world.status and world.status.ended)
    assert world.ledger.counted == [1, 2, 3]
    assert WarningCode.DISCARD_IGNORED in [one.code for one in world.status.standing.warnings]


def test_secure_series_abandons_an_open_round(start_real):
    world = start_real(rounds=3, **secure("abc"))
    world.reach(2)
    world.discard(2)
    world.lost_rounds.excused.add(2)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]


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
