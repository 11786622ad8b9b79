"""PyTorch sites in a series without rounds, which only scores its model."""

import pytest
from training.live_series import PATIENCE
from training.trainers import assert_holds, make_trainer, texts, tiny_gpt2, told

from gradsharding.errors import SettingsError
from gradsharding.training import Site, federate

SCORED = {"evaluation": {"deadlineSeconds": PATIENCE}}


def test_site_scores_with_either_loop(start_series, caplog):
    series = start_series(tiny_gpt2(), ["north", "south"], 0, **SCORED)
    north = tiny_gpt2(seed=1)
    with Site(north, **series.arguments("north")) as site:
        assert list(site.rounds()) == []
        assert site.wants_evaluation
        site.submit_evaluation({"accuracy": 0.5}, 10)
    south = tiny_gpt2(seed=2)
    with Site(south, **series.arguments("south")) as site:
        for number in site.models():
            site.submit_evaluation({"accuracy": 0.75, "number": number}, 20)

    assert series.wait().succeeded
    assert_holds(north, series.model(0))
    assert_holds(south, series.model(0))
    assert series.evaluation(0, "north").metrics == {"accuracy": 0.5}
    assert series.evaluation(0, "south").metrics == {"accuracy": 0.75, "number": 0}
    assert told(caplog) == []


@pytest.mark.parametrize("has_training_set", [True, False])
def test_trainer_only_scores(start_series, tmp_path, caplog, has_training_set):
    expected = make_trainer(tmp_path, tiny_gpt2(), eval_dataset=texts(4)).evaluate()["eval_loss"]
    series = start_series(tiny_gpt2(), ["north"], 0, **SCORED)
    trainer = make_trainer(tmp_path, eval_dataset=texts(4))
    if not has_training_set:
        trainer.train_dataset = None
    federate(trainer, steps=2, **series.arguments("north"))

    assert trainer.train().global_step == 0
    assert series.wait().succeeded
    assert series.evaluation(0, "north").metrics == pytest.approx({"loss": expected})
    assert told(caplog) == []


def test_rounds_refuse_a_trainer_without_a_training_set(start_series, tmp_path):
    series = start_series(tiny_gpt2(), ["north"], 1, **SCORED)
    trainer = make_trainer(tmp_path, eval_dataset=texts(4))
    trainer.train_dataset = None
    federate(trainer, steps=2, **series.arguments("north"))
    with pytest.raises(SettingsError, match="train_dataset"):
        trainer.train()
