"""A Trainer without ``max_steps`` lasts as long as its series. Its three epochs have 18 steps."""

import sys
from types import SimpleNamespace

import pytest
import torch
import transformers
from torch.optim.lr_scheduler import LambdaLR
from training.trainers import BeforeStep, assert_holds, logged, make_trainer, tiny_gpt2, told
from transformers import ProgressCallback, TrainingArguments

from gradsharding.errors import SettingsError
from gradsharding.training import federate


class Crash(Exception):
    pass


def warmup(ratio):
    """Return the Trainer's argument, which transformers 5 has renamed."""
    return {"warmup_ratio" if hasattr(TrainingArguments, "warmup_ratio") else "warmup_steps": ratio}


def rates_of(trainer):
    return list(logged(trainer, "learning_rate").values())


@pytest.mark.parametrize("schedule", ["linear", pytest.param("cosine", marks=pytest.mark.soak)])
def test_site_trains_as_with_the_right_limit(start_series, tmp_path, caplog, schedule):
    settings = {"lr_scheduler_type": schedule, "logging_steps": 1, **warmup(0.2)}
    plain = make_trainer(tmp_path, tiny_gpt2(), max_steps=30, **settings)
    plain.train()
    series = start_series(tiny_gpt2(), ["north"], 3)
    progress = ProgressCallback()
    totals = set()
    watch = BeforeStep(lambda _step: totals.add(progress.training_bar.total))
    trainer = make_trainer(tmp_path, callbacks=[progress, watch], **settings)
    federate(trainer, steps=10, **series.arguments("north"))

    assert trainer.train().global_step == 30
    assert rates_of(trainer) == pytest.approx(rates_of(plain))
    assert_holds(trainer.model, series.model(3))
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())
    assert totals == {30}
    assert told(caplog) == []


def test_series_is_covered_again_after_running_out_of_memory(start_series, tmp_path):
    series = start_series(tiny_gpt2(), ["north"], 3)
    failures = [RuntimeError("CUDA out of memory.")]

    def fail_once(_step):
        if failures:
            raise failures.pop()

    settings = {"auto_find_batch_size": True, "per_device_train_batch_size": 8}
    trainer = make_trainer(tmp_path, callbacks=[BeforeStep(fail_once)], **settings)
    federate(trainer, steps=10, **series.arguments("north"))

    assert trainer.train().global_step == 30
    assert not failures
    assert_holds(trainer.model, series.model(3))


def test_longer_limit_stays_but_the_warmup_fits_the_series(start_series, tmp_path, caplog):
    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = make_trainer(tmp_path, logging_steps=1, **warmup(0.5))
    federate(trainer, steps=2, **series.arguments("north"))
    trainer.train()

    assert trainer.state.max_steps == 18
    assert rates_of(trainer) == pytest.approx([0, 0.005, 0.01, 0.01 * 15 / 16])
    assert told(caplog) == []


@pytest.mark.parametrize("added_in_step", [3, 19], ids=["early", "in the last round"])
def test_added_rounds_are_trained(start_series, tmp_path, caplog, added_in_step):
    series = start_series(tiny_gpt2(), ["north"], 2)
    extend = BeforeStep(lambda step: step == added_in_step and series.change(rounds=3))
    trainer = make_trainer(tmp_path, logging_steps=1, callbacks=[extend])
    federate(trainer, steps=10, **series.arguments("north"))

    assert trainer.train().global_step == 30
    assert rates_of(trainer)[20:] == pytest.approx([left / 3000 for left in range(10, 0, -1)])
    assert_holds(trainer.model, series.model(3))
    assert not [message for message in told(caplog) if "max_steps" in message]


def test_second_train_resumes_beyond_the_epochs(start_series, tmp_path):
    settings = {"save_strategy": "steps", "save_steps": 10, **warmup(0.2)}
    plain = make_trainer(tmp_path / "plain", tiny_gpt2(), max_steps=30, **settings)
    plain.train()
    if transformers.__version__.startswith("4."):
        # Even a plain Trainer of that version ends elsewhere if it resumes within an epoch.
        plain.train(resume_from_checkpoint=str(tmp_path / "plain/checkpoint-20"))
    series = start_series(tiny_gpt2(), ["north"], 3)
    crashes = [23]

    def crash_once(step):
        if step in crashes:
            raise Crash(crashes.pop())

    trainer = make_trainer(tmp_path / "site", callbacks=[BeforeStep(crash_once)], **settings)
    given = trainer.args.to_dict()
    federate(trainer, steps=10, **series.arguments("north"))
    with pytest.raises(Crash):
        trainer.train()

    assert trainer.train(resume_from_checkpoint=True).global_step == 30
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())
    assert trainer.args.to_dict() == given


def with_own_schedule(folder, length, **settings):
    """Return a Trainer whose rate is negative after ``length`` steps."""
    trainer = make_trainer(folder, logging_steps=1, **settings)
    trainer.optimizer = torch.optim.SGD(trainer.model.parameters(), 0.1)
    trainer.lr_scheduler = LambdaLR(trainer.optimizer, lambda step: 1 - step / length)
    return trainer


def test_own_schedule_is_never_run_past_the_epochs(start_series, tmp_path):
    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = with_own_schedule(tmp_path, 18)
    federate(trainer, steps=10, **series.arguments("north"))
    with pytest.raises(SettingsError, match="max_steps=20"):
        trainer.train()
    assert trainer.state.global_step == 0

    trainer = with_own_schedule(tmp_path, 20, max_steps=20)
    federate(trainer, steps=10, **series.arguments("north"))
    trainer.train()
    assert rates_of(trainer) == pytest.approx([left / 200 for left in range(20, 0, -1)])
    assert_holds(trainer.model, series.model(2))


def test_own_schedule_that_suffices_is_left_alone(start_series, tmp_path, caplog):
    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = with_own_schedule(tmp_path, 18)
    federate(trainer, steps=2, **series.arguments("north"))
    trainer.train()

    assert rates_of(trainer) == pytest.approx([left / 180 for left in range(18, 14, -1)])
    assert told(caplog) == []


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")  # transformers 4
def test_layerwise_schedule_is_never_run_past_the_epochs(start_series, tmp_path, monkeypatch):
    # AdamW stands in for GaLore's optimizers. The hooks and their schedules are the Trainer's own.
    names = ["GaLoreAdamW", "GaLoreAdamW8bit", "GaLoreAdafactor"]
    galore = SimpleNamespace(**dict.fromkeys(names, torch.optim.AdamW))
    monkeypatch.setitem(sys.modules, "galore_torch", galore)
    # transformers 5 has moved the check.
    module = sys.modules.get("transformers.trainer_optimizer", sys.modules["transformers.trainer"])
    monkeypatch.setattr(module, "is_galore_torch_available", lambda: True)
    settings = {"optim": "galore_adamw_layerwise", "optim_target_modules": ["lm_head"]}
    plain = make_trainer(tmp_path, tiny_gpt2(), max_steps=20, **settings)
    plain.train()

    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = make_trainer(tmp_path, **settings)
    federate(trainer, steps=10, **series.arguments("north"))
    with pytest.raises(SettingsError, match="max_steps=20"):
        trainer.train()
    assert trainer.state.global_step == 0

    trainer = make_trainer(tmp_path, max_steps=20, **settings)
    federate(trainer, steps=10, **series.arguments("north"))
    trainer.train()
    assert_holds(trainer.model, series.model(2))
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())
