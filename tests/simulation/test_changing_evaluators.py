"""The best model, when evaluators are added, renamed or removed, or change their test set."""

from functools import partial

import pytest
from simulation.features import members
from simulation.ledger import model_key

from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding.errors.reason import Reason

EVALUATION = {"deadlineSeconds": 500}


@pytest.fixture
def start(start):
    return partial(start, rounds=7, best={"metric": "loss", "mode": "Min"}, retention={"rounds": 2})


def warnings(world):
    return {warning.code: warning.message for warning in world.status.standing.warnings}


def remaining(world):
    return [number for number in range(1, 8) if world.ledger.has_model(number)]


@pytest.mark.parametrize("evaluators", ["e", ""])
@pytest.mark.parametrize("former", [1, 3], ids=["expired", "recent"])
def test_first_evaluations_keep_the_best_model_that_they_never_scored(start, evaluators, former):
    world = start(members=members("a"))
    world.limits = HistoryLimits(min_rounds=2)
    world.losses[former] = 1
    world.reach(5)
    world.edit(members=members("a", evaluators), evaluation=EVALUATION)
    world.start_sites()
    world.start_runner()
    world.reach(7)
    world.start_runner()  # continues from the summary
    assert world.settle() is Reason.FINISHED
    assert world.pointer.best.key == model_key(7)
    assert remaining(world) == [former, 6, 7]
    assert model_key(former) in warnings(world)["PartialMetrics"]


def test_former_best_is_deleted_once_later_updates_beat_it(start):
    world = start(members=members("a"))
    world.reach(4)
    world.edit(members=members("a", "e"), evaluation=EVALUATION)
    world.start_site("e")
    assert world.settle() is Reason.FINISHED
    assert (remaining(world), warnings(world)) == ([6, 7], {})


def test_removing_the_evaluation_keeps_the_model_that_it_found_best(start):
    world = start(members=members("a", "e"), evaluation=EVALUATION)
    world.test_noise = lambda _site, number: 0 if number == 1 else 50
    world.reach(5)
    assert world.pointer.best.key == model_key(1)
    world.edit(members=members("a"), evaluation=None)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert world.pointer.best.key == model_key(6)
    assert remaining(world) == [1, 6, 7]


@pytest.mark.parametrize(
    ("before", "after"), [("f", "e"), ("e", ""), ("", "e")], ids=["renamed", "removed", "added"]
)
def test_best_model_follows_the_current_scorers(start, before, after):
    trainer = "a" if before else "z"  # those who leave have the larger test set
    world = start(members=members(trainer, before), evaluation=EVALUATION)
    world.losses[5] = 10
    world.reach(4)
    world.edit(members=members(trainer, after))
    world.start_sites()
    assert world.settle() is Reason.FINISHED
    assert world.pointer.best.key == model_key(5)
    unscored = [number for number in range(1, 5) if not world.ledger.evaluations(number)["sites"]]
    former, *others = (number for number in remaining(world) if number not in unscored)
    assert others == [5, 6, 7]
    assert model_key(former) in warnings(world)["PartialMetrics"]


def test_best_model_follows_a_smaller_and_harder_test_set(start):
    world = start(members=members("a", "e"), evaluation=EVALUATION)
    world.reach(4)
    world.sites["e"].test_examples = 3
    world.sites["e"].test_offset = 50
    assert world.settle() is Reason.FINISHED
    assert world.pointer.best.key == model_key(7)
    assert len(remaining(world)) == 3


@pytest.mark.parametrize("removed", [["best"], ["evaluation"], ["best", "evaluation"]], ids=str)
def test_best_model_of_a_recent_round_survives_the_removal_of_its_ranking(start, removed):
    world = start(members=members("a"), evaluation=EVALUATION, retention={"rounds": 3})
    world.test_noise = lambda _site, number: 0 if number == 2 else 50
    world.sites["a"].training_seconds = 10  # or round 4 could end before the ranking
    world.reach(4)
    world.run_until(lambda: world.pointer.best.key == model_key(2))  # ranking follows the opening
    assert world.pointer.round == 4
    world.edit(**dict.fromkeys(removed))
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert remaining(world) == [2, 5, 6, 7]


def test_best_model_by_updates_is_spared_until_another_beats_it(start):
    world = start()
    world.reach(4)
    world.edit(best=None)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert remaining(world) == [2, 6, 7]
    world.edit(best={"metric": "loss", "mode": "Min"})
    assert world.settle() is Reason.FINISHED
    assert remaining(world) == [6, 7]


def test_one_more_example_per_round_keeps_no_runners_up(start):
    world = start(members=members("a", "e"), evaluation=EVALUATION, rounds=4)
    world.sites["e"].test_growth = 1.07  # 15, 16, 17 and 18 examples
    world.losses[1:5] = [5, 10, 20, 30]
    assert world.settle() is Reason.FINISHED
    assert remaining(world) == [1, 3, 4]


def test_lucky_score_on_few_examples_neither_deletes_the_best_model_nor_ends_the_series(start):
    best = {"metric": "loss", "mode": "Min", "patience": 3}
    world = start(members=members("a", "e"), evaluation=EVALUATION, best=best)
    world.limits = HistoryLimits(min_rounds=2)
    world.sites["e"].test_growth = 1.5
    world.losses[1:8] = [5, 30, 20, 10, 6, 8, 7]
    world.reach(6)
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert remaining(world) == [1, 5, 6, 7]
    assert model_key(5) in warnings(world)["PartialMetrics"]
