"""``federate`` with a Trainer in this process, and real series."""

import json
import math
import re
import signal
import threading
from pathlib import Path
from statistics import mean
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict
from support.e2e.waiting import wait_for
from training.live_series import PATIENCE, in_thread
from training.trainers import (
    SETTINGS,
    BeforeStep,
    assert_holds,
    evaluations_of,
    header_of,
    logged,
    make_trainer,
    texts,
    tiny_gpt2,
)
from transformers import EarlyStoppingCallback

from gradsharding._site.training.trainer.callback import SeriesCallback
from gradsharding.errors import SettingsError, UpdateError
from gradsharding.training import Round, Site, federate


class Crash(Exception):
    pass


def past_any_deadline():
    """A site's clock that says that the deadline has passed, while the round stays open."""
    return 1e12


def site_threads():
    names = {"gradsharding-site", "invitation"}
    return {thread for thread in threading.enumerate() if thread.name in names}


def reports(caplog, words):
    return [message for message in caplog.messages if words in message]


def optimizer_steps(trainer):
    return {int(state["step"]) for state in trainer.optimizer.state.values()}


def checkpoints_in(folder):
    return sorted(path.name for path in folder.glob("checkpoint-*"))


def test_lone_site_trains_as_a_trainer_without_a_series(start_series, tmp_path, caplog):
    """Rounds cross an epoch, and a shortened last accumulation. Adam and the schedule continue."""
    settings = {
        "max_steps": 6,
        "gradient_accumulation_steps": 4,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 3,
        "eval_dataset": texts(4, seed=1),
    }
    plain = make_trainer(tmp_path, tiny_gpt2(), **settings)
    first_loss = plain.evaluate()["eval_loss"]
    plain.train()
    series = start_series(tiny_gpt2(), ["north"], 2, evaluation={"deadlineSeconds": PATIENCE})
    trainer = make_trainer(tmp_path, **settings)
    trainer.compute_metrics = lambda _predictions: {"accuracy": 0.5}

    federate(trainer, steps=3, **series.arguments("north"))
    output = trainer.train()

    assert output.global_step == 6
    assert_holds(trainer.model, series.model(2))
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())
    assert not reports(caplog, "max_steps=")
    assert not reports(caplog, "at step 0")

    losses = list(logged(plain, "loss").values())
    assert list(logged(trainer, "loss").values()) == pytest.approx(losses)
    for number, own_losses in ((1, losses[:3]), (2, losses[3:])):
        header = header_of(series, number)
        assert header["num_examples"] == "12"
        metrics = json.loads(header["gradsharding.metrics"])
        assert metrics == pytest.approx({"loss": mean(own_losses)}, abs=1e-4)

    evaluations = evaluations_of(series)
    expected = [first_loss, *logged(plain, "eval_loss").values()]
    assert len(evaluations) == 3
    for evaluation, loss in zip(evaluations, expected, strict=True):
        assert evaluation["metrics"] == pytest.approx({"loss": loss, "accuracy": 0.5})
        assert evaluation["num_examples"] == 4
    own_and_global = [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry]
    assert own_and_global == [0, 3, 3, 6, 6]


def test_training_ends_with_the_final_global_model(start_series, tmp_path, caplog):
    """Another site ruins each model, so the Trainer's best checkpoint is its first."""
    series = start_series(tiny_gpt2(), ["north", "south"], 2, evaluation={})

    def ruin(model):
        with Site(model, **series.arguments("south")) as site:
            for _ in site.rounds():
                model.lm_head.weight.data.mul_(50)
                site.submit(num_examples=12)

    south = in_thread(ruin, tiny_gpt2())
    trainer = make_trainer(
        tmp_path,
        max_steps=100,
        eval_dataset={"news": texts(2), "notes": texts(4)},
        eval_strategy="steps",
        eval_steps=1,
        save_strategy="steps",
        save_steps=3,
        load_best_model_at_end=True,
        metric_for_best_model="news_loss",
    )
    federate(trainer, steps=4, num_examples=7, **series.arguments("north"))
    assert trainer.train().global_step == 8
    south.result(PATIENCE)

    final = series.model(2)
    assert_holds(trainer.model, final)
    assert_holds(type(trainer.model).from_pretrained(tmp_path / "checkpoint-8"), final)
    assert trainer.state.best_model_checkpoint.endswith("checkpoint-3")
    assert len(reports(caplog, "load_best_model_at_end")) == 1
    assert header_of(series, 1)["num_examples"] == "7"
    evaluation = evaluations_of(series)[0]
    assert evaluation["metrics"].keys() == {"news_loss", "notes_loss"}
    assert evaluation["num_examples"] == 6

    late = make_trainer(tmp_path, max_steps=100, neftune_noise_alpha=5)
    federate(late, steps=4, **series.arguments("north"))
    assert late.train().global_step == 0
    assert_holds(late.model, final)
    assert not late.model.get_input_embeddings()._forward_hooks
    assert reports(caplog, "already finished")


def test_crash_closes_the_site_and_a_checkpoint_resumes(start_series, tmp_path, caplog):
    series = start_series(tiny_gpt2(), ["north"], 2, evaluation={})
    settings = {"max_steps": 7, "save_strategy": "steps", "save_steps": 4}

    threads_before = site_threads()

    def crash(step):
        if step == 5:
            assert len(site_threads() - threads_before) == 2
            raise Crash

    crashing = make_trainer(tmp_path, callbacks=[BeforeStep(crash)], **settings)
    crashing.evaluator = object()  # the user's own, unlike that of sentence-transformers
    federate(crashing, steps=3, **series.arguments("north"))
    with pytest.raises(Crash):
        crashing.train()
    assert site_threads() <= threads_before
    assert len(reports(caplog, "no eval_dataset")) == 1
    checkpoint = safetensors.torch.load_file(tmp_path / "checkpoint-4/model.safetensors")
    name = "transformer.wte.weight"
    assert not torch.equal(checkpoint[name], series.model(1)[name])

    def check_start(step):
        if step == 5:
            assert_holds(trainer.model, series.model(1))
            assert optimizer_steps(trainer) == {4}
            assert trainer.lr_scheduler.last_epoch == 4

    trainer = make_trainer(tmp_path, callbacks=[BeforeStep(check_start)], **settings)
    federate(trainer, steps=3, **series.arguments("north"))
    assert trainer.train(resume_from_checkpoint=True).global_step == 7
    assert optimizer_steps(trainer) == {7}
    assert not reports(caplog, "at step 0")
    assert_holds(trainer.model, series.model(2))


def test_resuming_after_the_end_keeps_local_tensors(start_series, tmp_path):
    """The final model of a compressed series has the initial values of excluded tensors."""
    local = "transformer.wpe.weight"
    updates = {"tensors": {"exclude": [local]}}
    series = start_series(tiny_gpt2(), ["north"], 1, updates=updates, compression="Int8")
    first = make_trainer(tmp_path, max_steps=2, save_strategy="steps")
    federate(first, steps=2, **series.arguments("north"))
    first.train()
    assert not torch.equal(first.model.state_dict()[local], series.model(1)[local])

    again = make_trainer(tmp_path, max_steps=2)
    federate(again, steps=2, **series.arguments("north"))
    again.train(resume_from_checkpoint=True)
    assert_holds(again.model, dict(first.model.state_dict()))


def test_explicit_step_limit_is_announced_and_the_site_leaves(start_series, tmp_path, caplog):
    series = start_series(tiny_gpt2(), ["north"], 3)

    def check_warning(_step):
        assert len(reports(caplog, "max_steps=30")) == 1

    trainer = make_trainer(tmp_path, max_steps=18, callbacks=[BeforeStep(check_warning)])
    federate(trainer, steps=10, **series.arguments("north"))

    assert trainer.train().global_step == 18
    assert_holds(trainer.model, series.update(2, "north"))
    assert reports(caplog, "round 2 of 3")


def test_documented_settings_are_applied(start_series, tmp_path, caplog):
    settings = {"lr": 0.004, "max_grad_norm": 3}
    series = start_series(tiny_gpt2(), ["north"], 1, trainerSettings=settings)
    rates = []
    record_rate = BeforeStep(lambda _step: rates.append(trainer.optimizer.param_groups[0]["lr"]))
    trainer = make_trainer(tmp_path, max_steps=2, callbacks=[record_rate])
    page = (Path(__file__).parents[2] / "docs/reference/training.md").read_text("utf-8")
    example = re.search("def apply_settings.*?\n\n\n", page, re.DOTALL)[0]
    names = {"trainer": trainer}
    exec(example, names)

    federate(
        trainer,
        steps=2,
        lr_setting="lr",
        on_round=names["apply_settings"],
        **series.arguments("north"),
    )
    trainer.train()

    assert rates == pytest.approx([0.004, 0.002])
    assert trainer.args.max_grad_norm == 3
    assert not reports(caplog, "trainerSettings")


def test_deadline_shortens_each_round(start_series, tmp_path):
    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = make_trainer(tmp_path, max_steps=10)
    federate(trainer, steps=5, clock=past_any_deadline, **series.arguments("north"))

    assert trainer.train().global_step == 2
    assert_holds(trainer.model, series.model(2))


def test_overlap_trains_the_next_round_before_its_model_exists(start_series, tmp_path):
    """South joins only then. Its weight is negligible, so north trains as if it were alone."""
    series = start_series(tiny_gpt2(), ["north", "south"], 2)
    south_model = tiny_gpt2()
    south = []

    def echo():
        with Site(south_model, **series.arguments("south")) as site:
            for _ in site.rounds():
                site.submit(num_examples=1)

    def start_south(step):
        if step == 4:
            south.append(in_thread(echo))

    trainer = make_trainer(tmp_path, max_steps=4, callbacks=[BeforeStep(start_south)])
    overlap = {"overlap": True, "overlap_share": 1}
    federate(trainer, steps=2, num_examples=10**9, **overlap, **series.arguments("north"))

    assert trainer.train().global_step == 4
    south[0].result(PATIENCE)
    assert_holds(trainer.model, series.model(2))
    plain = make_trainer(tmp_path, tiny_gpt2(), max_steps=4)
    plain.train()
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())


def preemptible_trainer(folder, **settings):
    """Return a Trainer that saves on SIGTERM, and a function that sends the signal."""
    pytest.importorskip("transformers.trainer_jit_checkpoint")
    trainer = make_trainer(folder, max_steps=10, enable_jit_checkpoint=True, **settings)
    callbacks = trainer.callback_handler.callbacks
    (manager,) = [each.jit_manager for each in callbacks if hasattr(each, "jit_manager")]
    manager.kill_wait = 0

    def terminate():
        signal.raise_signal(signal.SIGTERM)
        if threading.current_thread() is threading.main_thread():
            wait_for("the Trainer's timer", lambda: manager.is_checkpoint_requested, PATIENCE)

    return trainer, terminate


def test_sigterm_while_waiting_for_other_sites_saves_and_leaves(start_series, tmp_path, caplog):
    series = start_series(tiny_gpt2(), ["north", "south"], 2)
    trainer, terminate = preemptible_trainer(tmp_path)

    def terminate_after_the_upload():
        wait_for("the update", lambda: series.has_update(1, "north"), PATIENCE)
        terminate()

    federate(trainer, steps=5, **series.arguments("north"))
    sender = in_thread(terminate_after_the_upload)
    assert trainer.train().global_step == 5
    sender.result(PATIENCE)
    assert checkpoints_in(tmp_path) == ["checkpoint-5"]
    assert reports(caplog, "leaves the series")

    # The restarted site waits before its first step.
    resumed, terminate = preemptible_trainer(tmp_path)
    federate(resumed, steps=5, **series.arguments("north"))
    terminate()
    assert resumed.train(resume_from_checkpoint=True).global_step == 5
    assert optimizer_steps(resumed) == {5}
    assert reports(caplog, "SIGTERM")


@pytest.mark.parametrize(("rounds", "overlap", "last_step"), [(1, False, 2), (2, True, 7)])
def test_sigterm_during_a_step_waits_only_for_the_upload(
    start_series, tmp_path, rounds, overlap, last_step
):
    """Otherwise the site would wait for the final model, or for the one to merge."""
    series = start_series(tiny_gpt2(), ["north", "south"], rounds)
    trainer, terminate = preemptible_trainer(tmp_path)
    trainer.add_callback(BeforeStep(lambda step: step == last_step and terminate()))
    federate(trainer, steps=5, overlap=overlap, **series.arguments("north"))

    assert trainer.train().global_step == last_step
    assert len(checkpoints_in(tmp_path)) == 1
    assert series.has_update(1, "north")


@pytest.mark.parametrize("is_signaled_late", [False, True])
def test_sigterm_saves_once_whenever_it_reaches_a_rank(start_series, tmp_path, is_signaled_late):
    """Saving is a collective, and a rank's own signal may follow the save that rank 0 asked for."""
    series = start_series(tiny_gpt2(), ["north", "south"], 2)
    trainer, terminate = preemptible_trainer(tmp_path, save_strategy="epoch")
    saves = []

    def save(*_, **__):
        saves.append(trainer.state.global_step)
        if is_signaled_late:
            terminate()

    def terminate_after_the_upload():
        wait_for("the update", lambda: series.has_update(1, "north"), PATIENCE)
        terminate()

    trainer._save_checkpoint = save
    federate(trainer, steps=1, **series.arguments("north"))
    sender = in_thread(terminate_after_the_upload)
    trainer.train()
    sender.result(PATIENCE)
    assert saves == [1]


@pytest.mark.filterwarnings("ignore:Could not find a config file")  # older PEFT, for a new model
def test_sft_trainer_trains_an_adapter(start_series, tmp_path):
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast
    from trl import SFTConfig, SFTTrainer

    lora = {"target_modules": ["c_attn"], "fan_in_fan_out": True, "task_type": "CAUSAL_LM"}
    initial = get_peft_model_state_dict(get_peft_model(tiny_gpt2(), LoraConfig(**lora)))
    series = start_series(initial, ["north"], 2, evaluation={"deadlineSeconds": PATIENCE})
    words = Tokenizer(models.WordLevel({"end": 0}, unk_token="end"))
    data = Dataset.from_list([{"input_ids": text["input_ids"].tolist()} for text in texts()])
    trainer = SFTTrainer(
        tiny_gpt2(),
        SFTConfig(str(tmp_path), max_steps=4, logging_steps=2, bf16=False, **SETTINGS),
        train_dataset=data,
        eval_dataset=data,
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end"),
        peft_config=LoraConfig(**lora),
    )
    federate(trainer, steps=2, **series.arguments("north"))
    trainer.train()

    final = series.model(2)
    torch.testing.assert_close(get_peft_model_state_dict(trainer.model), final, rtol=0, atol=0)
    assert not any(torch.equal(final[name], initial[name]) for name in initial)
    names = [evaluation["metrics"].keys() for evaluation in evaluations_of(series)]
    assert names == [{"loss", "entropy", "mean_token_accuracy"}] * 3
    assert logged(trainer, "mean_token_accuracy").keys() >= {2, 4}


def test_secure_site_discards_resumed_state_and_sends_only_whole_rounds(
    start_series, tmp_path, caplog
):
    settings = {"save_strategy": "steps", "save_steps": 1, "lr_scheduler_type": "constant"}
    make_trainer(tmp_path, max_steps=1, **settings).train()
    series = start_series(tiny_gpt2(), ["north", "south", "west"], 3, secure=True)

    def send_first_round(name, model):
        with Site(model, **series.arguments(name)) as site:
            next(site.rounds())
            site.submit(num_examples=1)

    others = [in_thread(send_first_round, name, tiny_gpt2()) for name in ("south", "west")]
    remembered = []
    remember = BeforeStep(lambda _step: remembered.append(optimizer_steps(trainer)))
    trainer = make_trainer(tmp_path, max_steps=6, callbacks=[remember], **settings)
    federate(trainer, steps=3, clock=past_any_deadline, **series.arguments("north"))
    trainer.train(resume_from_checkpoint=True)
    for other in others:
        other.result(PATIENCE)

    assert trainer.state.global_step == 6
    assert remembered == [set(), {1}, {2}, {3}, {4}]
    assert not trainer.optimizer.state  # leaving undoes the unconfirmed round
    wait_for("the first result", lambda: series.results, PATIENCE)
    assert series.results[0].succeeded
    assert not series.has_update(2, "north")
    assert reports(caplog, "round 2 of 3")
    assert checkpoints_in(tmp_path) == ["checkpoint-1", "checkpoint-4"]


class ScriptedSite:
    """Three rounds without a store. ``should_stop`` is true after the steps in ``stops``."""

    def __init__(self, trainer, *, is_secure, stops=(), wants_evaluation=False, numbers=(1, 2, 3)):
        self.is_secure = is_secure
        self.wants_evaluation = wants_evaluation
        self.submitted_at = []
        self.losses = []
        self.has_final_model = False
        self._numbers = numbers
        self._trainer = trainer
        self._stops = stops
        self._weights = SimpleNamespace()
        self._offer = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def train(self, steps):
        callback = SeriesCallback(self._trainer, lambda *_, **__: self, steps, 12, None)
        return callback.run(self._trainer.train)

    def rounds(self):
        for number in self._numbers:
            yield Round(number, 3, None, False, self._should_stop)
        self.has_final_model = True

    def submit(self, *, metrics, **_):
        self.losses.append(metrics["loss"])
        self.submitted_at.append(self._trainer.state.global_step)

    def submit_evaluation(self, *_, **__):
        pass

    def _should_stop(self):
        return self._trainer.state.global_step in self._stops


@pytest.mark.parametrize(("is_secure", "submitted_at"), [(False, [1, 4, 7]), (True, [4, 7])])
def test_round_that_must_stop_is_sent_early_unless_secure(tmp_path, is_secure, submitted_at):
    site = ScriptedSite(make_trainer(tmp_path), is_secure=is_secure, stops=[1])
    assert site.train(steps=3).global_step == 7
    assert site.submitted_at == submitted_at


@pytest.mark.parametrize(("is_secure", "submitted_at"), [(False, [3, 6, 7]), (True, [3, 6])])
def test_limit_in_the_last_round_still_gives_the_final_model(tmp_path, is_secure, submitted_at):
    site = ScriptedSite(make_trainer(tmp_path, max_steps=7), is_secure=is_secure)
    site.train(steps=3)
    assert site.submitted_at == submitted_at
    assert site.has_final_model


@pytest.mark.parametrize(("is_secure", "submitted_at"), [(False, [3, 4]), (True, [3])])
def test_early_stopping_counts_only_the_trainers_evaluations(tmp_path, is_secure, submitted_at):
    trainer = make_trainer(
        tmp_path,
        learning_rate=0.0,
        eval_dataset=texts(2),
        eval_strategy="steps",
        eval_steps=1,
        metric_for_best_model="loss",
        callbacks=[EarlyStoppingCallback(early_stopping_patience=3)],
    )
    site = ScriptedSite(trainer, is_secure=is_secure, wants_evaluation=True)
    assert site.train(steps=3).global_step == 4
    assert site.submitted_at == submitted_at
    assert not site.has_final_model


def test_repeated_round_announces_the_steps_that_it_costs(tmp_path, caplog):
    trainer = make_trainer(tmp_path, max_steps=6)
    ScriptedSite(trainer, is_secure=False, numbers=(1, 1, 2, 3)).train(steps=2)
    (warning,) = reports(caplog, "max_steps=")
    assert "max_steps=8" in warning


def test_joining_a_later_round_at_step_0_warns(tmp_path, caplog):
    ScriptedSite(make_trainer(tmp_path), is_secure=False, numbers=(2, 3)).train(steps=1)
    (warning,) = reports(caplog, "resume_from_checkpoint")
    assert "round 2" in warning


def test_loss_skips_batches_without_a_finite_one(tmp_path):
    trainer = make_trainer(tmp_path)
    losses = iter([1.0, 3.0, math.nan, 5.0, math.inf, math.nan])
    trainer.training_step = lambda *_: torch.tensor(next(losses))
    site = ScriptedSite(trainer, is_secure=False)
    site.train(steps=2)
    assert site.losses == pytest.approx([2.0, 5.0, math.nan], nan_ok=True)


def test_secure_checkpoint_of_an_epoch_waits_for_the_end_of_the_round(tmp_path):
    trainer = make_trainer(tmp_path, save_strategy="epoch")
    ScriptedSite(trainer, is_secure=True).train(steps=4)
    assert checkpoints_in(tmp_path) == ["checkpoint-12", "checkpoint-8"]


@pytest.mark.parametrize(
    ("owner", "name", "value", "named"),
    [
        ("accelerator", "scaler", torch.amp.GradScaler("cpu"), "fp16"),
        ("args", "optim", "galore_adamw_layerwise", "layerwise"),
        ("args", "optim", "adalomo", "adalomo"),
        ("args", "sync_ref_model", True, "sync_ref_model"),
        ("args", "save_strategy", "best", "best"),
        ("args", "enable_jit_checkpoint", True, "enable_jit_checkpoint"),
    ],
)
def test_secure_series_rejects_state_that_escapes_a_reset(tmp_path, owner, name, value, named):
    trainer = make_trainer(tmp_path)
    trainer.create_optimizer()
    setattr(getattr(trainer, owner), name, value)
    with pytest.raises(SettingsError, match=named):
        ScriptedSite(trainer, is_secure=True).train(steps=3)
    assert trainer.state.global_step == 0


@pytest.mark.parametrize(
    ("arguments", "error", "named"),
    [
        ({"steps": 0}, ValueError, "steps.* 0"),
        ({"steps": 2.5}, TypeError, "steps.* 2.5"),
        ({"steps": "200"}, TypeError, "steps.* '200'"),
        ({"steps": True}, TypeError, "steps.* True"),
        ({"steps": 2, "overlap_share": 40}, ValueError, "overlap_share.* 40"),
        ({"steps": 2, "num_examples": 0}, UpdateError, "num_examples is 0"),
    ],
)
def test_invalid_numbers_are_rejected_at_once(tmp_path, arguments, error, named):
    with pytest.raises(error, match=named):
        federate(make_trainer(tmp_path), "north.json", **arguments)


def test_only_a_trainer_is_federated_and_only_once(tmp_path):
    trainer = make_trainer(tmp_path)
    with pytest.raises(TypeError, match="GPT2LMHeadModel"):
        federate(trainer.model, "north.json", steps=2)
    federate(trainer, "north.json", steps=2)
    with pytest.raises(ValueError, match="already"):
        federate(trainer, "north.json", steps=2)


def test_stream_needs_num_examples(start_series, tmp_path):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(texts(4))

    series = start_series(tiny_gpt2(), ["north"], 1)
    trainer = make_trainer(tmp_path, max_steps=3)
    trainer.train_dataset = Stream()
    with pytest.raises(SettingsError, match="num_examples"):
        federate(trainer, steps=3, **series.arguments("north"))

    federate(trainer, steps=3, num_examples=4, **series.arguments("north"))
    assert trainer.train().global_step == 3
    assert header_of(series, 1)["num_examples"] == "4"


def test_schedule_free_optimizer_is_rejected(tmp_path):
    with pytest.raises(SettingsError, match="schedule-free"):
        federate(make_trainer(tmp_path, optim="schedule_free_adamw"), "north.json", steps=2)


def test_deepspeed_and_fsdp1_are_rejected_by_name(tmp_path):
    """Neither runs on a CPU, so this sets what the Trainer derives from their arguments."""
    trainer = make_trainer(tmp_path)
    trainer.is_deepspeed_enabled = True
    with pytest.raises(SettingsError, match="DeepSpeed"):
        federate(trainer, "north.json", steps=2)

    trainer.is_deepspeed_enabled = False
    trainer.is_fsdp_enabled = True
    plugin = SimpleNamespace(fsdp_version=1)
    trainer.accelerator = SimpleNamespace(state=SimpleNamespace(fsdp_plugin=plugin))
    with pytest.raises(SettingsError, match="FSDP1"):
        federate(trainer, "north.json", steps=2)
    plugin.fsdp_version = 2
    federate(trainer, "north.json", steps=2)
