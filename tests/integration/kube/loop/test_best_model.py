"""The best model of a series that the real operator runs."""

import json

import pytest
import safetensors.numpy
from support.member_series import UPDATES, evaluate_current_model, members
from support.operator_series import Training
from support.round_kit import tensors

from gradsharding.formats.metadata.metrics import METRICS

FIRST = "digits/1/model.safetensors"
SECOND = "digits/2/model.safetensors"


@pytest.fixture
def training(world, eager):
    return Training(world)


def evaluate(world, losses):
    for member, loss in losses.items():
        evaluate_current_model(world.bucket, member, loss)


@pytest.mark.soak  # tests/unit/coordinator/evaluation and tests/simulation cover the logic.
def test_status_and_pointer_compare_models_on_common_sites(world, training):
    goal = {"evaluation": {}, "best": {"metric": "loss", "mode": "Min"}}
    send_scores(world, 1, 0.5, "123")
    training.apply(members=members("123"), template={"updates": UPDATES}, rounds=2, **goal)
    world.operator()
    training.until_round(2, "Collecting")
    world.cluster.wait(lambda: training.pointer().round == 2, "the pointer of round 2")
    evaluate(world, {"1": 0.1, "2": 0.1, "3": 2})
    send_scores(world, 2, 0.5, "123")
    world.cluster.wait(lambda: training.pointer().has_ended, "the final model")
    evaluate(world, {"1": 0.3, "2": 0.3})
    world.bucket.put(f"{training.pointer().evaluation}3.json", b"the evaluator crashed")
    training.until("Finished")
    assert training.get()["status"]["best"]["model"] == training.pointer().best.key == FIRST


def send_scores(world, number, mean_dice, names="12"):
    scores = {f"dice_{index}": 0.5 for index in range(32)} | {"mean_dice": mean_dice}
    marks = {"num_examples": "1", METRICS: json.dumps(scores)}
    for member in names:
        body = safetensors.numpy.save(tensors(number, 400), marks)
        world.bucket.put(f"digits/{number}/updates/{member}.safetensors", body)


def test_suspended_series_publishes_the_best_of_many_metrics(world, training):
    send_scores(world, 1, 0.25)
    send_scores(world, 2, 0.5)
    best = {"metric": "mean_dice", "mode": "Max"}
    training.apply(members=members("12"), template={"updates": UPDATES}, rounds=4, best=best)
    world.operator()
    training.until_round(3, "Collecting")
    training.patch(suspend=True)
    world.cluster.wait(
        lambda: training.get()["status"].get("observedGeneration") == 2, "the suspension"
    )
    send_scores(world, 3, 0.75)
    training.until("Suspended")
    assert training.get()["status"]["best"]["model"] == training.pointer().best.key == SECOND
