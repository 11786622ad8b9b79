"""``federate`` with Lightning's Trainer."""

import json
import pickle
import signal
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, SubsetRandomSampler
from training.torchrun import Torchrun, wait_for_success
from training.trainers import header_of, told

from gradsharding.errors import SettingsError
from gradsharding.training import federate

lightning = pytest.importorskip("lightning", reason="`make torch-oldest` has no Lightning")

import pytorch_lightning  # noqa: E402
from lightning.pytorch import callbacks, strategies  # noqa: E402
from lightning.pytorch.utilities.exceptions import SIGTERMException  # noqa: E402
from training.lightning_sites import (  # noqa: E402
    QUIET,
    AtStep,
    Regression,
    Steps,
    TwoOptimizers,
    Validating,
    assert_final,
    examples,
    fedavg,
    federated,
    linear,
    loader,
    loss_of,
    network,
    one_cycle,
    rates_of,
)

# Lightning's advice depends on the machine's cores and GPUs, and it uses deprecated functions.
pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")


class OldName(Steps, pytorch_lightning.LightningModule):
    pass


@torch.no_grad()
def shrink(net):
    net[0].weight.mul_(0.9)


class Shrinking(Regression):
    def on_train_batch_end(self, *_):
        shrink(self.net)


class PickledData(lightning.LightningDataModule):
    def train_dataloader(self):
        self.pickled = pickle.dumps(self)
        return loader()


@pytest.mark.parametrize(
    ("make_module", "settings", "plain"),
    [
        (Regression, {"max_epochs": 1, "min_epochs": 50, "min_steps": 50}, {}),
        (OldName, {"package": pytorch_lightning}, {}),
        (Regression, {"accumulate_grad_batches": 2}, {"accumulated": 2}),
        (TwoOptimizers, {}, {}),
        (lambda: TwoOptimizers(is_wrapped=False), {}, {}),
        (Shrinking, {}, {"after_step": shrink}),
    ],
    ids=["limits", "old name", "accumulation", "two optimizers", "raw optimizers", "batch hook"],
)
def test_two_sites_equal_a_plain_loop(start_series, caplog, make_module, settings, plain):
    series = start_series(network(), ["north", "south"], 2)
    loaders = {"north": loader(16), "south": loader(8, seed=1)}

    def take_part(name):
        module = make_module()
        federated(series, name, **settings).fit(module, loaders[name])
        return module

    modules = series.run_sites(take_part)
    expected = fedavg(list(loaders.values()), rounds=2, steps=3, **plain)
    for module in modules.values():
        assert_final(module, series, 2, expected)
        assert "on_train_batch_end" not in vars(module)
    assert told(caplog) == []


def test_two_ranks_equal_a_plain_loop(start_series, tmp_path):
    series = start_series(network(), ["north"], 2, evaluation={})
    script = Path(__file__).with_name("lightning_ranks.py")
    with Torchrun(script, json.dumps(series.arguments("north")), folder=tmp_path) as job:
        wait_for_success(job)

    final = series.model(2)
    torch.testing.assert_close(final, fedavg([loader()], rounds=2, steps=3))
    for rank in (0, 1):
        saved = dict(torch.load(tmp_path / f"rank-{rank}.pt"))
        torch.testing.assert_close(saved, final, rtol=0, atol=0)
    for name in ("final.ckpt", "last.ckpt"):
        assert_final(Regression.load_from_checkpoint(tmp_path / "saved" / name), series, 2)
    assert header_of(series, 1)["num_examples"] == "16"
    error = loss_of(network(), examples(8, seed=5).tensors).item()
    assert series.evaluation(0, "north").metrics == pytest.approx({"error": error})


def test_schedule_over_epochs_spans_the_series(start_series, caplog):
    def by_epoch(optimizer, trainer):
        return lr_scheduler.LinearLR(optimizer, 1.0, 0.0, trainer.max_epochs)

    series = start_series(network(), ["north"], 2)
    module = Regression(by_epoch, "epoch")
    trainer = federated(series, steps=4, max_epochs=100)
    trainer.fit(module, loader())

    assert module.rates == pytest.approx([0.05] * 4 + [0.025] * 4)
    assert (trainer.max_steps, trainer.max_epochs) == (-1, 100)
    assert told(caplog) == []


def test_schedule_follows_the_series_rate(start_series):
    series = start_series(network(), ["north"], 2, trainerSettings={"lr": 0.008})
    module = Regression(linear)
    federated(series, steps=2, options={"lr_setting": "lr"}).fit(module, loader())
    assert module.rates == pytest.approx([0.008, 0.006, 0.004, 0.002])


def test_explicit_limit_submits_its_steps_and_leaves(start_series, caplog):
    series = start_series(network(), ["north"], 3)
    module = Regression()
    federated(series, max_steps=4).fit(module, loader())

    assert len(module.rates) == 4
    torch.testing.assert_close(series.update(2, "north"), fedavg([loader()], rounds=1, steps=4))
    stops, leaves = told(caplog)
    assert "stops at step 4" in stops
    assert "leaves the series in round 2" in leaves


@pytest.mark.parametrize(
    "make_module", [lambda: Regression(linear), lambda: Regression(one_cycle), TwoOptimizers]
)
def test_resumed_site_equals_one_that_never_stopped(start_series, tmp_path, caplog, make_module):
    def saving():
        saver = callbacks.ModelCheckpoint(tmp_path, save_last=True)
        return {"steps": 4, "enable_checkpointing": True, "callbacks": [saver]}

    steady = start_series(network(), ["north"], 3)
    federated(steady, steps=4).fit(make_module(), loader())

    series = start_series(network(), ["north"], 3)
    module = make_module()
    trainer = federated(series, **saving())
    in_round_3 = 9 if module.automatic_optimization else 18
    trainer.callbacks.append(AtStep(in_round_3, lambda _trainer: 1 / 0))
    with pytest.raises(ZeroDivisionError):
        trainer.fit(module, loader())
    module = make_module()
    federated(series, **saving()).fit(module, loader(), ckpt_path=tmp_path / "last.ckpt")

    assert_final(module, series, 3, steady.model(3))
    assert told(caplog) == []


def test_checkpoint_of_the_last_step_has_the_final_model(start_series, tmp_path):
    series = start_series(network(), ["north", "south"], 1)

    def take_part(name):
        saver = callbacks.ModelCheckpoint(tmp_path, name, every_n_train_steps=3)
        trainer = federated(series, name, enable_checkpointing=True, callbacks=[saver])
        trainer.fit(Regression(), loader(seed=ord(name[0])))

    series.run_sites(take_part)
    assert_final(Regression.load_from_checkpoint(tmp_path / "north.ckpt"), series, 1)


def test_finished_series_loads_its_model_without_training(start_series, caplog):
    series = start_series(network(), ["north"], 1)
    trainer = federated(series)
    trainer.fit(Regression(), loader())
    series.wait()

    module = Regression()
    trainer.fit(module, loader())
    assert module.rates == []
    assert_final(module, series, 1)
    assert "already finished" in told(caplog)[0]


def test_evaluations_draw_no_random_numbers(start_series):
    states = []
    for spec in ({}, {"evaluation": {}}):
        series = start_series(network(), ["north"], 2, **spec)
        torch.manual_seed(0)
        federated(series).fit(Validating(), loader(), loader(6, seed=5))
        states.append(torch.get_rng_state())
    assert torch.equal(*states)


def test_validation_scores_each_global_model_and_changes_nothing(start_series):
    series = start_series(network(), ["north"], 2, evaluation={})
    module = Validating()
    own_validations = []
    watcher = callbacks.LambdaCallback(
        on_validation_end=lambda trainer, _: own_validations.append(trainer.global_step)
    )
    trainer = federated(series, callbacks=[watcher], num_sanity_val_steps=0)
    trainer.fit(module, loader(), loader(6, seed=5))

    assert own_validations == [4, 6]
    assert module.net.training
    assert_final(module, series, 2, fedavg([loader()], rounds=2, steps=3))
    for number in range(3):
        net = network()
        net.load_state_dict(series.model(number))
        evaluation = series.evaluation(number, "north")
        error = loss_of(net, examples(6, seed=5).tensors).item()
        assert evaluation.metrics == pytest.approx({"error": error})
        assert evaluation.num_examples == 6


def test_module_without_validation_says_so_once(start_series, caplog):
    series = start_series(network(), ["north"], 2, evaluation={})
    federated(series).fit(Regression(), loader())
    (message,) = told(caplog)
    assert "validation_step" in message


def test_update_reports_the_loss_and_the_sampled_examples(start_series):
    series = start_series(network(), ["north"], 1)
    subset = DataLoader(examples(), batch_size=4, sampler=SubsetRandomSampler(range(8)))
    federated(series, steps=1, accumulate_grad_batches=2).fit(Regression(), subset)

    header = header_of(series, 1)
    assert header["num_examples"] == "8"
    loss = loss_of(network(), examples()[:8]).item()
    assert json.loads(header["gradsharding.metrics"]) == pytest.approx({"loss": loss})


def test_batches_without_a_dataset_need_a_count(start_series):
    series = start_series(network(), ["north"], 1)
    with pytest.raises(SettingsError, match="pass num_examples"):
        federated(series).fit(Regression(), iter(loader()))
    federated(series, options={"num_examples": 16}).fit(Regression(), iter(loader()))
    assert header_of(series, 1)["num_examples"] == "16"


def test_data_module_can_be_sent_to_a_worker(start_series):
    """A worker that uses a method of a DataModule unpickles its Trainer too."""
    series = start_series(network(), ["north"], 1)
    module = Regression()
    data = PickledData()
    federated(series).fit(module, data)
    assert isinstance(pickle.loads(data.pickled).trainer, lightning.Trainer)
    assert_final(module, series, 1, fedavg([loader()], rounds=1, steps=3))


def test_sigterm_ends_the_wait_for_other_sites(start_series):
    series = start_series(network(), ["north", "south"], 1)
    terminate = AtStep(2, lambda _trainer: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(SIGTERMException):
        federated(series, callbacks=[terminate]).fit(Regression(), loader())
    assert series.has_update(1, "north")


def test_every_optimizer_recovers_from_a_nan(start_series, caplog):
    def ruin(trainer):
        trainer.optimizers[1].state[module.net[2].bias]["extra"] = torch.tensor(torch.nan)

    series = start_series(network(), ["north"], 2)
    module = TwoOptimizers()
    trainer = federated(series, callbacks=[AtStep(2, ruin)])
    trainer.fit(module, loader())
    assert "extra" not in trainer.optimizers[1].state[module.net[2].bias]
    assert "had a NaN" in told(caplog)[0]


def test_secure_series_trains_without_checkpoints(start_series, tmp_path):
    series = start_series(network(), ["north", "south", "west"], 2, secure=True)
    trainer = federated(series, enable_checkpointing=True, default_root_dir=tmp_path)
    with pytest.raises(SettingsError, match="enable_checkpointing=False"):
        trainer.fit(Regression(), loader())

    def take_part(name):
        module = Regression(linear)
        federated(series, name).fit(module, loader())
        return module

    for module in series.run_sites(take_part).values():
        assert module.rates == rates_of(linear, 6)
        assert_final(module, series, 2)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"callbacks": [callbacks.EMAWeightAveraging()]}, "EMAWeightAveraging"),
        ({"callbacks": [callbacks.StochasticWeightAveraging(0.1)]}, "StochasticWeightAveraging"),
        ({"callbacks": [callbacks.ModelPruning("l1_unstructured")]}, "ModelPruning"),
        ({"callbacks": [callbacks.LearningRateFinder()]}, "LearningRateFinder"),
        ({"strategy": "ddp_spawn", "devices": 2}, "spawns"),
        ({"strategy": "ddp_fork", "devices": 2}, "spawns"),
    ],
)
def test_unsupported_trainer_is_refused(settings, named):
    with pytest.raises(SettingsError, match=named):
        federate(lightning.Trainer(**QUIET | settings), steps=1)


@pytest.mark.parametrize(
    ("kind", "named"),
    [(strategies.FSDPStrategy, "FSDP1"), (strategies.DeepSpeedStrategy, "DeepSpeed")],
)
def test_sharding_strategy_is_refused(kind, named):
    trainer = lightning.Trainer(**QUIET)
    # Lightning creates neither without a GPU.
    trainer._accelerator_connector.strategy = object.__new__(kind)
    with pytest.raises(SettingsError, match=named):
        federate(trainer, steps=1)


def test_averaging_callback_of_the_module_is_refused_before_training(start_series):
    class Averaging(Regression):
        def configure_callbacks(self):
            return callbacks.EMAWeightAveraging()

    module = Averaging()
    with pytest.raises(SettingsError, match="EMAWeightAveraging"):
        federated(start_series(network(), ["north"], 1)).fit(module, loader())
    assert module.rates == []
