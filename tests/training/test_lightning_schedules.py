"""A Lightning script's epochs and schedules, in a series of another length."""

import pytest
import torch
from support.e2e.waiting import wait_for
from torch.optim import lr_scheduler
from training.live_series import PATIENCE
from training.trainers import told
from transformers.optimization import Adafactor, AdafactorSchedule

from gradsharding.errors import SettingsError

lightning = pytest.importorskip("lightning", reason="`make torch-oldest` has no Lightning")

from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint  # noqa: E402
from training.lightning_sites import (  # noqa: E402
    QUIET,
    AtStep,
    Regression,
    TwoOptimizers,
    assert_final,
    federated,
    linear,
    loader,
    network,
    one_cycle,
    rates_of,
    sgd,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


class Manual(Regression):
    """Steps its schedule in every other epoch, whatever its configuration says."""

    def __init__(self, schedule, interval):
        super().__init__(schedule, interval)
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.zero_grad()
        self.manual_backward(super().training_step(batch))
        self.optimizers().step()
        if index == 0 and self.current_epoch % 2:
            self.lr_schedulers().step()


class OwnStepping(Regression):
    def lr_scheduler_step(self, scheduler, _metric):
        if self.current_epoch % 2:
            scheduler.step()


class Plateau(Regression):
    def configure_optimizers(self):
        optimizer = sgd(self.parameters())
        scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "error"}

    def validation_step(self, _batch):
        self.log("error", 1.0)


class WarmingUp(Regression):
    """Its schedule calls a method, so a deep copy of that would include the Trainer."""

    def configure_optimizers(self):
        optimizer = sgd(self.parameters())
        return [optimizer], [lr_scheduler.LambdaLR(optimizer, self.factor)]

    def factor(self, epoch):
        return min(1.0, epoch / 3)


def cosine(optimizer, trainer):
    return lr_scheduler.CosineAnnealingLR(optimizer, trainer.estimated_stepping_batches)


def cosine_over(length):
    return lambda optimizer, _: lr_scheduler.CosineAnnealingLR(optimizer, length)


def decay_over(length, start=1.0):
    return lambda optimizer, _: lr_scheduler.LinearLR(optimizer, start, 0.0, length)


def warm_up_and(then):
    def schedule(optimizer, trainer):
        parts = [lr_scheduler.LinearLR(optimizer, 0.1, 1.0, 2), then(optimizer, trainer)]
        return lr_scheduler.SequentialLR(optimizer, parts, [2])

    return schedule


def three_epochs_of_one_cycle(optimizer, _trainer):
    return lr_scheduler.OneCycleLR(optimizer, 0.05, epochs=3, steps_per_epoch=2)


def cosine_over_epochs(optimizer, trainer):
    return lr_scheduler.CosineAnnealingLR(optimizer, trainer.max_epochs)


def growing(series, rounds):
    """Return a callback that adds rounds after the first step."""
    return AtStep(1, lambda _trainer: series.change(rounds=rounds))


def twice(rates):
    return [rate for rate in rates for _ in range(2)]


@pytest.mark.parametrize(
    ("schedule", "interval"),
    [
        (three_epochs_of_one_cycle, "step"),
        (decay_over(6), "step"),
        (decay_over(3, start=0.7), "epoch"),
        (cosine_over(3), "epoch"),
        (cosine_over(2), "epoch"),
        (decay_over(3), "step"),
        (lambda optimizer, _: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 4), "step"),
        (warm_up_and(cosine_over(4)), "step"),
    ],
    ids=[
        "one cycle",
        "linear",
        "rounded",
        "cosine",
        "0 in the last epoch",
        "early",
        "negative",
        "sequential",
    ],
)
def test_schedule_that_ends_with_the_scripts_epochs_is_refused(start_series, schedule, interval):
    module = Regression(schedule, interval)
    trainer = federated(start_series(network(), ["north"], 1), steps=10, max_epochs=3)
    with pytest.raises(SettingsError, match=r"max_epochs=3.* 5 .*estimated_stepping_batches"):
        trainer.fit(module, loader(8))
    assert module.rates == []


@pytest.mark.parametrize(
    "make_module",
    [
        lambda: Regression(cosine_over_epochs, "epoch"),
        lambda: Regression(one_cycle),
        lambda: Regression(decay_over(10)),
        lambda: Regression(warm_up_and(cosine_over(8))),
        lambda: Regression(lambda optimizer, _: lr_scheduler.StepLR(optimizer, 1, 0.01), "epoch"),
        lambda: Regression(cosine_over(2)),
        lambda: Regression(lambda optimizer, _: lr_scheduler.CyclicLR(optimizer, 0, 0.05, 1)),
        WarmingUp,
        Plateau,
        lambda: Manual(cosine_over(3), "epoch"),
        lambda: OwnStepping(cosine_over(3), "epoch"),
    ],
    ids=[
        "max_epochs",
        "estimated_stepping_batches",
        "the series' length",
        "sequential",
        "steep",
        "cosine in cycles",
        "cycles from 0",
        "warm-up",
        "plateau",
        "manual",
        "own stepping",
    ],
)
def test_schedule_that_lasts_equals_that_of_a_plain_trainer(start_series, caplog, make_module):
    plain = make_module()
    plain.net = network()
    lightning.Trainer(**QUIET, max_epochs=5).fit(plain, loader(8), loader(4))

    series = start_series(network(), ["north"], 1)
    module = make_module()
    federated(series, steps=10, max_epochs=3).fit(module, loader(8), loader(4))
    assert module.rates == plain.rates
    assert_final(module, series, 1, dict(plain.net.state_dict()))
    assert told(caplog) == []


def test_schedule_may_end_with_a_series_of_the_same_length(start_series):
    module = Regression(three_epochs_of_one_cycle)
    series = start_series(network(), ["north"], 1)
    federated(series, steps=6, max_epochs=3).fit(module, loader(8))
    assert module.rates == rates_of(three_epochs_of_one_cycle, 6)


@pytest.mark.parametrize(
    "limits",
    [{"max_epochs": 2}, {"max_epochs": 50}, {"max_epochs": -1}, {}, {"max_time": {"hours": 1}}],
    ids=str,
)
def test_setup_sees_the_scripts_own_epochs(start_series, limits):
    seen = []

    class Module(Regression):
        def setup(self, **_):
            seen.append(self.trainer.max_epochs)

    class Data(lightning.LightningDataModule):
        def setup(self, **_):
            seen.append(self.trainer.max_epochs)

        def train_dataloader(self):
            return loader(8)

    lightning.Trainer(**QUIET, **limits, limit_train_batches=0).fit(Module(), Data())
    module = Module(cosine_over_epochs, "epoch")
    series = start_series(network(), ["north"], 1)
    federated(series, steps=6, **limits).fit(module, Data())

    assert seen[2:] == seen[:2]
    assert module.rates == twice(rates_of(cosine_over(3), 3))


@pytest.mark.parametrize("max_epochs", [2, 50, -1, None])
def test_estimate_in_setup_has_the_series_length(start_series, max_epochs):
    module = PlannedInSetup()
    series = start_series(network(), ["north"], 1)
    federated(series, steps=6, max_epochs=max_epochs).fit(module, loader(8))
    assert module.rates == pytest.approx(rates_of(decay_over(6), 6))


class PlannedInSetup(Regression):
    def setup(self, **_):
        """Unlike most schedules, a LambdaLR does not restore its length from a checkpoint."""
        total = self.trainer.estimated_stepping_batches
        self._schedule = lambda optimizer, _: lr_scheduler.LambdaLR(
            optimizer, lambda step: 1 - step / total
        )


@pytest.mark.parametrize("ckpt_path", ["last", "{}/last.ckpt"])
def test_estimate_in_setup_has_the_same_length_after_resuming(start_series, tmp_path, ckpt_path):
    def fit(module, *callbacks, **arguments):
        callbacks = [*callbacks, ModelCheckpoint(tmp_path, save_last=True, every_n_train_steps=4)]
        trainer = federated(series, steps=4, enable_checkpointing=True, callbacks=callbacks)
        trainer.fit(module, loader(), **arguments)

    def crash(_trainer):
        raise MemoryError

    series = start_series(network(), ["north"], 2)
    with pytest.raises(MemoryError):
        fit(PlannedInSetup(), AtStep(6, crash))
    module = PlannedInSetup()
    fit(module, ckpt_path=ckpt_path.format(tmp_path))
    assert module.rates == pytest.approx(rates_of(decay_over(8), 8)[4:])


def test_late_site_without_a_last_checkpoint_plans_for_the_remaining_rounds(start_series, tmp_path):
    series = start_series(network(), ["north"], 2)
    federated(series, steps=4, max_steps=4).fit(Regression(), loader())
    wait_for("round 2", lambda: series.is_collecting(2), PATIENCE)
    module = Regression(cosine)
    saver = ModelCheckpoint(tmp_path, save_last=True)
    trainer = federated(series, steps=4, enable_checkpointing=True, callbacks=[saver])
    trainer.fit(module, loader(), ckpt_path="last")
    assert module.rates == rates_of(cosine, 4)


@pytest.mark.parametrize("schedule", [cosine, linear, one_cycle])
def test_added_rounds_repeat_the_rates_of_their_share(start_series, caplog, schedule):
    series = start_series(network(), ["north"], 2)
    module = Regression(schedule)
    # Lightning's LearningRateMonitor reads the rate in this hook.
    logged = []
    monitor = LambdaCallback(
        on_train_batch_start=lambda trainer, *_: logged.append(
            trainer.optimizers[0].param_groups[0]["lr"]
        )
    )
    federated(series, callbacks=[growing(series, 4), monitor]).fit(module, loader())

    planned = rates_of(schedule, 6)
    assert module.rates == pytest.approx(planned + twice(planned[3:]))
    assert logged == module.rates
    (message,) = told(caplog)
    assert "outgrown the 6 steps" in message
    assert_final(module, series, 4)


def test_added_rounds_repeat_the_rates_of_each_optimizer(start_series):
    class TwoSchedules(TwoOptimizers):
        def configure_optimizers(self):
            first, second = super().configure_optimizers()
            return [first, second], [linear(first, self.trainer), one_cycle(second, self.trainer)]

        def training_step(self, batch):
            self.rates.append([each.param_groups[0]["lr"] for each in self.trainer.optimizers])
            super().training_step(batch)
            for scheduler in self.lr_schedulers():
                scheduler.step()

    series = start_series(network(), ["north"], 1)
    module = TwoSchedules()
    grow = AtStep(2, lambda _trainer: series.change(rounds=2))
    federated(series, steps=4, callbacks=[grow]).fit(module, loader())

    for rates, schedule in zip(zip(*module.rates, strict=True), (linear, one_cycle), strict=True):
        planned = rates_of(schedule, 4)
        assert list(rates) == pytest.approx(planned + twice(planned[2:]))


def test_long_plan_is_repeated_from_a_sample_of_its_rates(start_series, tmp_path):
    series = start_series(network(), ["north"], 1)
    module = Regression(linear)
    saver = ModelCheckpoint(tmp_path, every_n_train_steps=600)
    callbacks = [growing(series, 2), saver]
    trainer = federated(series, steps=300, enable_checkpointing=True, callbacks=callbacks)
    trainer.fit(module, loader(400))

    assert module.rates[300:] == pytest.approx(rates_of(linear, 600)[300:], abs=0.05 / 100)
    assert len(torch.load(saver.best_model_path)["gradsharding"]["rates"]) == 100


@pytest.mark.parametrize("is_released", [False, True], ids=["current", "0.14.0"])
def test_site_resumes_into_added_rounds(start_series, tmp_path, is_released):
    def fit(module, **arguments):
        saver = ModelCheckpoint(tmp_path, save_last=True)
        trainer = federated(series, steps=4, enable_checkpointing=True, callbacks=[saver])
        trainer.fit(module, loader(), **arguments)

    series = start_series(network(), ["north"], 2)
    fit(Regression(cosine))
    series.wait()
    series.change(rounds=4)
    wait_for("round 3", lambda: series.is_collecting(3), PATIENCE)
    if is_released:
        checkpoint = torch.load(tmp_path / "last.ckpt")
        checkpoint["gradsharding"] = {"steps": 8, "planned_steps": 8, "max_epochs": 2}
        torch.save(checkpoint, tmp_path / "last.ckpt")
    module = Regression(cosine)
    fit(module, ckpt_path=tmp_path / "last.ckpt")

    planned = rates_of(cosine, 8)
    assert module.rates == (planned[-1:] * 8 if is_released else twice(planned[4:]))
    assert_final(module, series, 4)


def test_repeated_rates_follow_the_series_rate(start_series):
    series = start_series(network(), ["north"], 1, trainerSettings={"lr": 0.008})
    edit = AtStep(1, lambda _trainer: series.change(rounds=2, trainerSettings={"lr": 0.08}))
    module = Regression(linear)
    trainer = federated(series, steps=4, options={"lr_setting": "lr"}, callbacks=[edit])
    trainer.fit(module, loader())
    assert module.rates == pytest.approx([0.008, 0.006, 0.004, 0.002, 0.04, 0.04, 0.02, 0.02])


@pytest.mark.parametrize("own_rates", [[0.04, 0.03, 0.02, 0.01], [0.04] * 4])
def test_rate_from_on_round_stays_in_added_rounds(start_series, own_rates):
    def set_rate(current):
        trainer.optimizers[0].param_groups[0]["lr"] = own_rates[current.number - 1]

    series = start_series(network(), ["north"], 2)
    module = Regression(cosine)
    options = {"on_round": set_rate}
    trainer = federated(series, steps=2, options=options, callbacks=[growing(series, 4)])
    trainer.fit(module, loader())
    assert module.rates[4:] == twice(own_rates[2:])


def test_optimizer_may_have_no_rate(start_series):
    class Relative(Regression):
        def configure_optimizers(self):
            optimizer = Adafactor(self.parameters())
            return [optimizer], [AdafactorSchedule(optimizer)]

    series = start_series(network(), ["north"], 2)
    module = Relative()
    federated(series).fit(module, loader())
    assert_final(module, series, 2)


def test_plateau_keeps_its_rate_in_added_rounds(start_series):
    series = start_series(network(), ["north"], 1)
    module = Plateau()
    federated(series, steps=6, callbacks=[growing(series, 2)]).fit(module, loader(8), loader(4))
    assert module.rates == twice([0.05, 0.05, 0.025, 0.0125, 0.00625, 0.003125])
