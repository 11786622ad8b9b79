"""Members that never train, and score every model."""

from functools import partial

import pytest
from simulation.features import DEADLINE_SECONDS, members
from simulation.ledger import POINTER, model_key

from gradsharding.client import Federation
from gradsharding.errors import UpdateError
from gradsharding.reason import Reason


@pytest.fixture
def start(start):
    return partial(start, members=members("ab", "e"), evaluation={"deadlineSeconds": 500})


def scorers(world, numbers):
    return ["".join(world.ledger.evaluations(number)["sites"]) for number in numbers]


@pytest.mark.parametrize("compression", [None, "Int8"])
def test_slow_evaluator_scores_every_model_and_delays_no_round(start, compression):
    world = start(
        rounds=4, best={"metric": "loss"}, retention={"rounds": 2}, compression=compression
    )
    world.losses[2] = 1
    evaluator = world.sites["e"]
    evaluator.training_seconds = 25
    world.run_until(lambda: world.pointer and world.pointer.has_ended)
    assert evaluator.downloads == [0]
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert scorers(world, range(5)) == ["e"] * 5
    assert evaluator.downloads == [0, 1, 2, 3, 4]
    assert world.pointer.best.key == model_key(2)
    assert not world.ledger.has_model(1)
    assert world.ledger.manifests[4]["members"] == ["a", "b"]
    assert world.status.summary.warnings == ()


def test_restarted_evaluator_continues_with_a_long_backlog(start):
    world = start(rounds=13, members=members("a", "e"))
    evaluator = world.sites["e"]
    world.run_until(lambda: f"{POINTER}.evaluations/1/e.json" in world.ledger.objects)
    evaluator.stop()
    world.run_until(lambda: world.pointer.has_ended)
    evaluator.start()
    world.run_until(lambda: not world.ledger.awaits_scores(2))
    assert 13 not in evaluator.downloads
    assert world.settle() is Reason.FINISHED
    assert evaluator.downloads == list(range(14))
    assert scorers(world, range(14)) == ["e"] * 14


def test_updates_do_not_rank_models_while_the_evaluator_is_away(start):
    world = start(best={"metric": "loss"}, evaluation={"deadlineSeconds": DEADLINE_SECONDS})
    world.sites["e"].stop()
    assert world.settle() is Reason.FINISHED
    assert world.status.summary.best is None
    assert [warning.code for warning in world.status.summary.warnings] == ["BestUnavailable"]


def test_evaluator_skips_discarded_and_deleted_models(start):
    world = start(rounds=6)
    evaluator = world.sites["e"]
    evaluator.stop()
    world.reach(4)
    world.discard(3)
    world.reach(6)
    world.delete_folder(1)
    evaluator.start()
    assert world.settle() is Reason.FINISHED
    assert evaluator.downloads == [0, 2, 5, 6]


def test_members_swap_roles_during_a_round(start):
    world = start()
    world.reach(2)
    world.edit(members=members("ae", "b"))
    assert world.settle() is Reason.FINISHED
    assert world.ledger.manifests[2]["members"] == ["a", "e"]
    assert scorers(world, range(4)) == ["e", "b", "b", "b"]


def test_evaluator_cannot_upload_and_trainer_is_not_asked_to_score(start):
    world = start()
    world.reach(1)
    with Federation(urls=world.sites["a"].invitation) as trainer:
        assert trainer.poll().evaluation is None
        assert not trainer.is_evaluator
    with (
        Federation(urls=world.sites["e"].invitation) as evaluator,
        pytest.raises(UpdateError, match="role Evaluator"),
    ):
        evaluator.upload(world.ledger.models[0], num_examples=1)


def test_evaluator_with_credentials_scores_the_newest_model(start):
    world = start(sampling={"count": 1})
    evaluator = world.sites["e"]
    evaluator.stop()
    evaluator.invitation.unlink()
    world.sites["a"].training_seconds = 4.0
    world.sites["b"].training_seconds = 4.0
    world.reach(2)
    evaluator.start()
    assert world.settle() is Reason.FINISHED
    assert scorers(world, range(4)) == ["", "e", "e", "e"]
