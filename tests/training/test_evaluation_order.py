"""Scores are filed under a global model only if that model has earned them."""

import pytest
import torch
from support.pretend_gpu import PretendGpu
from training.live_series import PATIENCE
from training.regression import Learner, batch, make_model, tensors_of

from gradsharding.errors import SettingsError
from gradsharding.training import Site

SCORED = {"evaluation": {"deadlineSeconds": PATIENCE}}


def loss_of(model):
    inputs, targets = batch("north", "test")
    with torch.no_grad():
        return torch.nn.functional.mse_loss(model(inputs), targets).item()


def global_loss(series, number):
    model = make_model()
    model.load_state_dict(series.model(number))
    return loss_of(model)


def step_with_optimizer(model):
    Learner(model, "north").step()


def step_through_data(model):
    model[2].bias.data += 0.1


@pytest.mark.parametrize("train", [step_with_optimizer, step_through_data])
def test_scores_after_training_are_refused_and_the_right_order_works(start_series, train):
    series = start_series(make_model(), ["north"], 1, **SCORED)
    model = make_model("north")
    with Site(model, **series.arguments("north")) as site:
        next(site.rounds())
        train(model)
        with pytest.raises(SettingsError, match="before training"):
            site.submit_evaluation({"loss": loss_of(model)})
    assert series.evaluation(0, "north") is None

    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            site.submit_evaluation({"loss": loss_of(model)})
            train(model)
            site.submit(num_examples=8, metrics={"loss": loss_of(model)})
        site.submit_evaluation({"loss": loss_of(model)})

    for number in (0, 1):
        stored = series.evaluation(number, "north").metrics["loss"]
        assert stored == pytest.approx(global_loss(series, number), rel=1e-4)


def test_stated_adaptation_is_scored(start_series):
    series = start_series(make_model(), ["north"], 1, **SCORED)
    model = make_model("north")
    with Site(model, **series.arguments("north")) as site:
        next(site.rounds())
        step_with_optimizer(model)
        site.submit_evaluation({"loss": loss_of(model)}, adapted=True)

    assert series.evaluation(0, "north").metrics["loss"] == pytest.approx(loss_of(model), rel=1e-4)


def test_restored_weights_statistics_local_heads_and_casts_are_no_training(start_series):
    def network():
        return torch.nn.Sequential(*make_model(), torch.nn.BatchNorm1d(3))

    updates = {"tensors": {"exclude": ["2.*"]}}
    series = start_series(network(), ["north"], 1, updates=updates, **SCORED)
    model = network()
    with Site(model, **series.arguments("north")) as site:
        next(site.rounds())
        loaded = tensors_of(model)
        step_with_optimizer(model)
        model.load_state_dict(loaded)
        step_through_data(model)
        loss = loss_of(model.train())
        model[0].half()
        site.submit_evaluation({"loss": loss})

    assert series.evaluation(0, "north").metrics["loss"] == pytest.approx(loss, rel=1e-4)


def test_series_that_takes_no_scores_accepts_any_order(start_series):
    series = start_series(make_model(), ["north"], 1)
    model = make_model("north")
    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            step_with_optimizer(model)
            site.submit_evaluation({"loss": loss_of(model)})
            site.submit(num_examples=8)

    assert series.wait().succeeded


def test_change_is_noticed_on_a_gpu(start_series):
    series = start_series(make_model(), ["north"], 1, **SCORED)
    with PretendGpu() as gpu:
        model = gpu.place(make_model("north", torch.bfloat16))
        with Site(model, **series.arguments("north")) as site:
            next(site.rounds())
            site.submit_evaluation({"loss": 1.0})
            step_through_data(model)
            with pytest.raises(SettingsError, match="adapted=True"):
                site.submit_evaluation({"loss": 0.5})
