"""``federate`` follows the series' learning rate, and names the settings that it ignores."""

from unittest.mock import MagicMock

import pytest
import torch
from training.trainers import BeforeStep, logged, make_trainer

from gradsharding._site.training.trainer.callback import SeriesCallback
from gradsharding.errors import SettingsError
from gradsharding.training import Round, federate

OWN_RATE = 0.01


def train(trainer, *settings, lr_setting="lr", steps=1, checkpoint=None):
    """Train a round for each of the settings, without a store. Return the rates by group."""
    rounds = (
        Round(number, len(settings), None, False, lambda: False, values)
        for number, values in enumerate(settings, 1)
    )
    site = MagicMock(is_secure=False, wants_evaluation=False, rounds=lambda: rounds)
    site._offer.only_scores = False
    site.__enter__.return_value = site
    rates = []

    def record_rates(_step):
        rates.append([float(group["lr"]) for group in trainer.optimizer.param_groups])

    trainer.add_callback(BeforeStep(record_rates))
    callback = SeriesCallback(
        trainer, lambda *_, **__: site, steps, 12, None, lr_setting=lr_setting
    )
    callback.run(lambda: trainer.train(resume_from_checkpoint=checkpoint))
    return list(zip(*rates, strict=True))


def warnings_in(caplog):
    return [message for message in caplog.messages if "trainerSettings" in message]


def test_schedule_continues_at_each_rounds_rate(tmp_path, caplog):
    trainer = make_trainer(tmp_path, max_steps=4, warmup_steps=2, logging_steps=1)
    rates, _ = train(trainer, {"lr": 0.004}, {"lr": "1e-3"}, steps=2)
    assert rates == pytest.approx([0, 0.002, 0.001, 0.0005])
    assert tuple(logged(trainer, "learning_rate").values()) == rates
    assert not warnings_in(caplog)


@pytest.mark.parametrize("number", [float, torch.tensor])
def test_groups_keep_their_ratio(tmp_path, number):
    trainer = make_trainer(tmp_path, max_steps=2, lr_scheduler_type="constant")
    first, *others = trainer.model.parameters()
    groups = [{"params": [first], "lr": number(0.1)}, {"params": others, "lr": number(0.5)}]
    trainer.optimizer = torch.optim.SGD(groups)
    slow, fast = train(trainer, {"lr": 0.002}, {"lr": 0.001})
    assert slow == pytest.approx([0.002, 0.001])
    assert fast == pytest.approx([0.01, 0.005])


def test_resumed_site_does_not_take_the_series_rate_for_its_own(tmp_path):
    saving = make_trainer(tmp_path, max_steps=4, save_strategy="steps", save_steps=2)
    train(saving, {"lr": 0.004}, steps=2)
    resumed = make_trainer(tmp_path, max_steps=4)
    rates, _ = train(resumed, {"lr": 0.002}, {}, checkpoint=True)
    assert rates == pytest.approx([0.002 / 2, OWN_RATE / 4])


def test_unusable_rate_warns_once_and_restores_the_trainers_own(tmp_path, caplog):
    values = [None, None, "0,01", 0, -1, True, [0.1], "nan", 10**400]
    trainer = make_trainer(tmp_path, max_steps=10, lr_scheduler_type="constant")
    rates, _ = train(trainer, {"lr": 0.004}, *({"lr": value} for value in values))
    assert rates == (0.004, *[OWN_RATE] * len(values))
    assert len(warnings_in(caplog)) == len(values) - 1
    assert "'0,01'" in warnings_in(caplog)[1]


def test_ignored_settings_are_named_with_the_fix(tmp_path, caplog):
    trainer = make_trainer(tmp_path, max_steps=3, lr_scheduler_type="constant")
    rates, _ = train(trainer, {"lr": 1}, {"lr": 2}, {"lr": 2, "epochs": 1}, lr_setting=None)
    assert set(rates) == {OWN_RATE}
    first, second = warnings_in(caplog)
    assert 'lr_setting="lr"' in first
    assert "'epochs'" in second


def test_schedule_without_a_base_rate_is_rejected(tmp_path):
    trainer = make_trainer(tmp_path)
    trainer.lr_scheduler = torch.optim.lr_scheduler.StepLR(trainer.create_optimizer(), 1)
    with pytest.raises(SettingsError, match="StepLR"):
        train(trainer, {"lr": 0.004})


def test_own_rate_of_zero_is_rejected(tmp_path):
    with pytest.raises(SettingsError, match="learning_rate"):
        train(make_trainer(tmp_path, learning_rate=0.0), {"lr": 0.004})


def test_rate_in_place_of_a_name_is_rejected(tmp_path):
    with pytest.raises(TypeError, match=r"lr_setting .* 0\.004"):
        federate(make_trainer(tmp_path), steps=1, lr_setting=0.004)
