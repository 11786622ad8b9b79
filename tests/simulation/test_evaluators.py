"""Members that never train, and score every model."""

from functools import partial

import pytest
from simulation.features import DEADLINE_SECONDS, members, parse, series_spec
from simulation.ledger import POINTER, model_key
from simulation.world import MAIN
from support.invitation_secrets import with_secrets

from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding._coordinator.series.ranking.best import UNSCORED_WINDOW
from gradsharding.client import Federation
from gradsharding.errors import ResourceError, UpdateError
from gradsharding.errors.reason import Reason


@pytest.fixture
def start(start):
    return partial(start, members=members("ab", "e"), evaluation={"deadlineSeconds": 500})


def scorers(world, numbers):
    return ["".join(world.ledger.evaluations(number)["sites"]) for number in numbers]


def codes(world):
    return [warning.code for warning in world.status.standing.warnings]


@pytest.mark.parametrize("compression", [None, "Int8"])
def test_slow_evaluator_scores_every_model_and_delays_no_round(start, compression):
    world = start(
        rounds=4,
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 2},
        compression=compression,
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
    assert world.status.standing.warnings == ()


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
    world = start(
        best={"metric": "loss", "mode": "Min"}, evaluation={"deadlineSeconds": DEADLINE_SECONDS}
    )
    world.sites["e"].stop()
    assert world.settle() is Reason.FINISHED
    assert world.status.standing.best is None
    assert codes(world) == ["ModelsUnscored", "BestUnavailable"]


@pytest.mark.parametrize("round_seconds", [1, 10])
def test_slow_evaluator_skips_the_models_that_it_cannot_score_in_time(start, round_seconds):
    last = 16
    world = start(
        rounds=last,
        members=members("a", "e"),
        evaluation={"deadlineSeconds": 100},
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 2},
    )
    world.sites["a"].training_seconds = round_seconds
    evaluator = world.sites["e"]
    evaluator.training_seconds = 25
    assert world.settle() is Reason.FINISHED
    assert 3 <= len(evaluator.downloads) < last
    assert set(scorers(world, evaluator.downloads)) == {"e"}
    assert world.pointer.best.key == model_key(last)
    assert codes(world) == ["ModelsUnscored"]


@pytest.mark.parametrize("adds_retention_later", [False, True])
def test_retention_keeps_the_latest_unscored_models(start, adds_retention_later):
    retention = {"rounds": 2}
    world = start(
        rounds=7,
        members=members("a", "e"),
        evaluation={"deadlineSeconds": 30},
        best={"metric": "loss", "mode": "Min"},
        retention=None if adds_retention_later else retention,
    )
    world.limits = HistoryLimits(min_rounds=2)
    world.start_runner()
    world.run_until(lambda: f"{POINTER}.evaluations/1/e.json" in world.ledger.objects)
    world.sites["e"].stop()
    assert world.settle() is Reason.FINISHED
    world.edit(retention=retention)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert scorers(world, range(1, 8)) == ["e", "", "", "", "", "", ""]
    assert list(filter(world.ledger.has_model, range(1, 8))) == [1, 4, 5, 6, 7]


def test_warning_about_unscored_models_survives_a_restart_and_ends(start):
    world = start(rounds=3, members=members("a", "e"), evaluation={"deadlineSeconds": 30})
    world.limits = HistoryLimits(min_rounds=2)
    world.start_runner()
    world.sites["e"].stop()
    assert world.settle() is Reason.FINISHED
    world.start_site("e")
    world.edit(rounds=2 + UNSCORED_WINDOW)
    world.reach(6)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert codes(world) == ["ModelsUnscored"]
    world.edit(rounds=3 + UNSCORED_WINDOW)
    world.start_site("e")
    # The checks of ``settle`` assume a series that is shorter than the window.
    world.run_until(lambda: world.status and world.status.reason is Reason.FINISHED)
    assert codes(world) == []


@pytest.mark.parametrize(
    ("idle", "scoring", "new_deadline", "counts"),
    [(20, 10, 40, True), (20, 30, 40, False), (0, 50, 40, False), (20, 30, 90, True)],
)
def test_evaluator_is_told_whether_its_score_counts(start, idle, scoring, new_deadline, counts):
    world = start(rounds=1, evaluation={"deadlineSeconds": 40})
    evaluator = world.sites["e"]
    evaluator.stop()
    world.reach(1)
    world.scheduler.run(idle)
    told = []
    with Federation(urls=evaluator.invitation) as federation:
        federation.wait(tell=told.append)
        federation.download(evaluator.folder / "model.safetensors")
        world.edit(evaluation={"deadlineSeconds": new_deadline})
        world.scheduler.run(scoring)
        scores = {"metrics": {"loss": 1}, "num_examples": 1}
        world.ledger.scores["e", 0] = scores
        assert federation.submit_evaluation(**scores) is counts
    world.run_until(lambda: not world.ledger.awaits_scores(0))
    assert scorers(world, [0]) == ["e" if counts else ""]
    assert [model_key(0) in message for message in told] == ([] if counts else [True])
    assert all("deadlineSeconds" in message for message in told)


def test_evaluator_whose_url_is_withdrawn_is_told_the_remedy(start):
    world = start(rounds=3, evaluation={"deadlineSeconds": 40})
    evaluator = world.sites["e"]
    evaluator.stop()
    world.reach(1)
    told = []
    with Federation(urls=evaluator.invitation) as federation:
        federation.wait(tell=told.append)
        federation.download(evaluator.folder / "model.safetensors")
        world.settle()
        world.edit(rounds=5)  # the new rounds' access has no URL for a frozen model
        world.reach(5)
        assert not federation.submit_evaluation({"loss": 1})
    (message,) = told
    assert message.startswith("no evaluation was sent")
    assert "deadlineSeconds" in message


def test_former_evaluator_is_not_told_of_its_old_deadline(start):
    world = start(evaluation={"deadlineSeconds": 20})
    evaluator = world.sites["e"]
    evaluator.stop()
    world.reach(1)
    path = evaluator.folder / "model.safetensors"
    with Federation(urls=evaluator.invitation) as federation:
        federation.download(path)
        world.edit(members=members("abe"))
        world.reach(3)
        federation.wait(tell=lambda _message: None)
        federation.download(path)
        scores = {"metrics": {"loss": 1}, "num_examples": 1}
        world.ledger.scores["e", 2] = scores
        assert federation.submit_evaluation(**scores)


@pytest.mark.parametrize("start", ["operator"], indirect=True)
@pytest.mark.parametrize("scoring_seconds", [1, 25])
def test_evaluator_that_rejoins_through_its_secret_is_no_longer_expired(start, scoring_seconds):
    trainer, evaluator = with_secrets("ae")
    world = start(
        rounds=9, members=[trainer, evaluator | {"role": "Evaluator"}], retention={"rounds": 2}
    )
    world.reach(1)
    world.sites["e"].training_seconds = scoring_seconds
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED
    world.expire_access()
    world.edit(suspend=False)
    world.run_until(lambda: world.status and "e" in world.status.expired)
    world.run_until(lambda: world.status and "a" not in world.status.expired)
    world.sites["a"].training_seconds = 8
    world.run_until(lambda: world.status and world.status.expired == ())
    assert not world.pointer.has_ended
    assert world.settle() is Reason.FINISHED
    assert "InvitationExpired" not in codes(world)


def test_removing_the_only_evaluator_of_a_sampled_series_says_to_remove_best():
    spec = series_spec(members=members("ab"), sampling={"count": 1}, evaluation={})
    with pytest.raises(ResourceError, match=r"remove spec\.best"):
        parse(spec | {"best": {"metric": "loss", "mode": "Min"}})
    assert parse(spec).best is None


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


def test_new_invitation_has_the_deadline_of_the_current_model(start):
    world = start()
    world.sites["e"].stop()
    world.reach(2)
    world.stop_sites()
    world.scheduler.run(5)
    world.stop_runner(MAIN)

    world.start_site("e")

    (access,) = [document for key, document in world.ledger.access.items() if "/e/" in key]
    assert set(access["scores_due"]) == {model_key(0), model_key(1)}
