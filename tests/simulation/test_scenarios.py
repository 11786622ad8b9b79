"""The logic of a series. ``settle`` also compares every model with the oracle's."""

import pytest
from simulation.features import ADAM, DEADLINE_SECONDS, MOMENTUM, members
from simulation.ledger import POINTER, model_key

from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason


def sites_of(world, number):
    return "".join(sorted(training.site for training in world.ledger.participants(number)))


def lose_sites_in_round_2(world):
    world.reach(2)
    world.stop_sites()


@pytest.mark.parametrize(
    ("aggregation", "compression"), [(MOMENTUM, "Int8"), (ADAM, None), (ADAM, "Int1")]
)
def test_state_survives_restarts_of_runner_and_sites(start, aggregation, compression):
    world = start(aggregation=aggregation, compression=compression)
    world.reach(2, SeriesState.AGGREGATING)
    world.start_runner()
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert world.sites["a"].downloads == [0, 1, 2, 3]


def test_int1_series_of_an_f32_model_keeps_no_residual(start):
    world = start(compression="Int1")
    world.reach(3)
    assert not list(world.folder.rglob("residual.safetensors"))
    assert world.settle() is Reason.FINISHED
    assert world.ledger.manifests[3]["patch"]["encoding"] == "int1"
    assert not [key for key in world.ledger.objects if "residual" in key]


def test_stop_waits_for_the_user_to_retry(start):
    world = start()
    lose_sites_in_round_2(world)
    assert world.settle() is Reason.ROUND_FAILED
    assert world.pointer.round == 2
    world.start_sites()
    world.retry_failed_round()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2, 3]


def test_retry_gives_up_after_its_attempts(start):
    world = start(onRoundFailure="Retry", retries=2)
    lose_sites_in_round_2(world)
    assert world.settle() is Reason.ROUND_FAILED
    assert (world.status.number, world.status.tries) == (2, 3)


def test_retry_continues_once_sites_return(start):
    world = start(onRoundFailure="Retry", retries=1)
    lose_sites_in_round_2(world)
    world.run_until(lambda: world.status.tries == 2)
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2, 3]


def test_skip_continues_from_the_last_model(start):
    world = start(onRoundFailure="Skip", aggregation=MOMENTUM)
    lose_sites_in_round_2(world)
    world.reach(3)
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]


def test_pause_finishes_the_round_and_offers_its_model(start):
    world = start(members=members("ab"))
    world.reach(2)
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED
    assert world.pointer.model.key == "2/model.safetensors"
    world.edit(suspend=False)
    assert world.settle() is Reason.FINISHED


def test_rounds_can_be_lowered_and_raised_again(start):
    world = start(rounds=9)
    world.reach(2)
    world.edit(rounds=2)
    assert world.settle() is Reason.FINISHED
    assert world.sites["a"].final_model == 2
    world.edit(rounds=3)
    assert world.settle() is Reason.FINISHED
    assert world.sites["a"].final_model == 3


def test_going_back_continues_with_the_earlier_model_and_state(start):
    world = start(rounds=4, aggregation=MOMENTUM)
    world.reach(3)
    world.discard(2)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 4]


def test_retention_spares_the_latest_unscored_models_and_not_the_oldest(start):
    world = start(
        rounds=4,
        members=members("a", "e"),
        evaluation={"deadlineSeconds": 30},
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 2},
    )
    world.sites["e"].stop()
    assert world.settle() is Reason.FINISHED
    world.start_site("e")
    world.edit(rounds=5)
    assert world.settle() is Reason.FINISHED
    scored = [number for number in range(1, 6) if world.ledger.evaluations(number)["sites"]]
    assert scored == [5]
    assert list(filter(world.ledger.has_model, range(1, 6))) == [2, 3, 4, 5]


def test_patience_finishes_early_until_it_is_raised(start):
    world = start(rounds=4, best={"metric": "loss", "mode": "Min", "patience": 1})
    world.losses[1] = 1
    assert world.settle() is Reason.FINISHED
    assert world.pointer.round == 3
    world.edit(best={"metric": "loss", "mode": "Min", "patience": 5})
    assert world.settle() is Reason.FINISHED
    assert world.pointer.round == 4


def test_retention_keeps_the_initial_best_and_newest_models(start):
    world = start(rounds=5, best={"metric": "loss", "mode": "Min"}, retention={"rounds": 2})
    world.losses[2] = 1
    assert world.settle() is Reason.FINISHED
    assert list(filter(world.ledger.has_model, range(6))) == [0, 2, 4, 5]


def test_late_update_counts_in_the_next_round(start):
    world = start(rounds=2, members=members("ab"), lateUpdates={"maxStaleness": 1, "exponent": 1})
    world.sites["b"].training_seconds = 1.5 * DEADLINE_SECONDS
    assert world.settle() is Reason.FINISHED
    assert {(one.site, one.round) for one in world.ledger.participants(2)} == {("a", 2), ("b", 1)}


def test_expired_members_hold_the_series_until_they_are_invited_again(start):
    world = start(members=members("ab"), onRoundFailure="Skip")
    world.run_until(lambda: world.bucket.list_uploads(model_key(1)))
    world.expire_access()
    assert world.settle() is Reason.MEMBERS_EXPIRED
    assert world.status.expired == ("a", "b")
    world.start_sites()
    world.reach(3)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2, 3]


def test_member_is_replaced_while_a_round_collects(start):
    world = start(members=members("ab"))
    world.reach(2)
    world.edit(members=members("ac"))
    world.start_site("c")
    assert world.settle() is Reason.FINISHED
    assert [sites_of(world, number) for number in (1, 2, 3)] == ["ab", "ac", "ac"]
    assert world.sites["b"].is_removed


def test_evaluation_can_make_the_final_model_the_best(start):
    evaluation = {"deadlineSeconds": 8}
    world = start(
        rounds=2,
        members=members("ab"),
        evaluation=evaluation,
        best={"metric": "loss", "mode": "Min"},
    )
    assert world.settle() is Reason.FINISHED
    assert world.pointer.best == world.pointer.model


def test_waiting_series_restores_a_deleted_pointer_within_a_minute(start):
    world = start(members=members("ab"))
    world.reach(1)
    template = world.spec["template"]
    world.edit(template=template | {"updates": template["updates"] | {"deadlineSeconds": 3600}})
    world.reach(2)
    world.stop_sites()
    world.scheduler.run(100)
    del world.ledger.objects[POINTER]
    assert world.scheduler.run(61, until=lambda: POINTER in world.ledger.objects)
