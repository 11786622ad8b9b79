"""A skipped round runs again only if no later round depends on its absence."""

import pytest
from simulation.features import DEADLINE_SECONDS, MOMENTUM, members
from simulation.ledger import POINTER

from gradsharding.reason import Reason, WarningCode
from gradsharding.sdk.session.round_choice import current_round


def is_training(world, number):
    return {one.site for one in world.ledger.trainings if one.round == number} == {"a", "b"}


def skip_round_2_and_train_round_3(world, seconds):
    world.reach(2)
    world.stop_sites()
    world.reach(3)
    for site in world.sites.values():
        site.training_seconds = seconds
    world.start_sites()
    world.run_until(lambda: is_training(world, 3))


def bases_of(world, number):
    return {training.base for training in world.ledger.participants(number)}


@pytest.mark.parametrize("aggregation", [None, MOMENTUM], ids=["FedAvg", "FedAvgM"])
@pytest.mark.parametrize("restart", ["none", "with pointer", "without pointer"])
def test_round_stays_skipped_while_a_later_one_is_open(start, aggregation, restart):
    world = start(onRoundFailure="Skip", aggregation=aggregation, history=0)
    skip_round_2_and_train_round_3(world, DEADLINE_SECONDS / 2)
    world.edit(onRoundFailure="Stop")
    if restart == "without pointer":
        del world.ledger.objects[POINTER]
    if restart != "none":
        world.start_runner()
    world.run_until(lambda: world.status and world.status.standing)
    shown = world.status
    assert current_round(world.series, world.bucket, 1) == 3
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]
    assert bases_of(world, 3) == {1}
    assert (world.status.progress.succeeded, world.status.progress.skipped) == (2, (2,))
    assert WarningCode.ROUND_NOT_REPEATED in [one.code for one in shown.standing.warnings]


def test_new_policy_applies_to_the_open_round(start):
    world = start(onRoundFailure="Skip", rounds=4)
    skip_round_2_and_train_round_3(world, DEADLINE_SECONDS / 2)
    world.stop_sites()
    world.edit(onRoundFailure="Retry", retries=1)
    assert world.settle() is Reason.ROUND_FAILED
    assert (world.status.number, world.status.tries) == (3, 2)


def test_round_stays_skipped_after_its_failure_is_deleted(start):
    """A stale runner of an earlier release deletes it, to run the round again."""
    world = start(onRoundFailure="Skip", history=0)
    skip_round_2_and_train_round_3(world, DEADLINE_SECONDS / 2)
    for key in [key for key in world.ledger.objects if key.endswith("/outcome.json")]:
        del world.ledger.objects[key]
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]


@pytest.mark.parametrize("fields", [{}, {"members": members("ab")}], ids=["keys", "invited"])
def test_slow_site_trains_again_when_its_round_reopens_on_another_model(start, fields):
    world = start(onRoundFailure="Skip", rounds=2, aggregation=MOMENTUM, history=0, **fields)
    world.stop_sites()
    world.reach(2)
    slow = world.sites["b"]
    slow.training_seconds = 2.5 * DEADLINE_SECONDS
    world.start_site("b")
    world.run_until(lambda: world.pointer.has_ended)
    slow.training_seconds = 1.0
    world.edit(onRoundFailure="Stop")
    world.start_site("a")
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2]
    assert [one.base for one in world.ledger.trainings if one.site == "b"] == [0, 1]
    assert {(one.site, one.base) for one in world.ledger.participants(2)} == {("a", 1), ("b", 1)}
