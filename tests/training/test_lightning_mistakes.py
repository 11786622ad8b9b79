"""Lightning scripts that cannot be a site, and similar ones that can."""

from itertools import count
from operator import attrgetter
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gradsharding.errors import SettingsError, UpdateError
from gradsharding.training import Site, federate

lightning = pytest.importorskip("lightning", reason="`make torch-oldest` has no Lightning")

from lightning.fabric.utilities.distributed import _DatasetSamplerWrapper  # noqa: E402
from lightning.pytorch.callbacks import LambdaCallback  # noqa: E402
from lightning.pytorch.cli import LightningCLI  # noqa: E402
from training.lightning_sites import (  # noqa: E402
    QUIET,
    Regression,
    assert_final,
    fedavg,
    federated,
    loader,
    network,
    sgd,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

COUNTED = {"num_examples": 16}
OWN_WEIGHTS = [1.0, 3.0]


class Weighted(lightning.LightningModule):
    def __init__(self, weights):
        super().__init__()
        self.net = nn.Linear(3, 2)
        self.loss = nn.CrossEntropyLoss(weight=torch.tensor(weights))

    def configure_optimizers(self):
        return sgd(self.parameters())

    def training_step(self, batch):
        return self.loss(self.net(batch[0]), batch[1])


class Stream:
    """Has batches only in some of the passes over it."""

    def __init__(self, has_batches):
        self._has_batches = has_batches
        self._passes = count()

    def __iter__(self):
        if self._has_batches(next(self._passes)):
            yield from loader(4)


def labeled():
    return DataLoader(TensorDataset(torch.eye(3), torch.tensor([0, 0, 1])), batch_size=3)


def at_most(epochs):
    """Return a callback that fails a test which would never end."""

    def check(trainer, _module):
        assert trainer.current_epoch < epochs

    return LambdaCallback(on_train_epoch_start=check)


def test_federating_a_running_trainer_is_refused():
    late = LambdaCallback(setup=lambda trainer, *_, **__: federate(trainer, steps=1))
    module = Regression()
    with pytest.raises(SettingsError, match="before_fit"):
        lightning.Trainer(**QUIET, max_epochs=1, callbacks=[late]).fit(module, loader())
    assert module.rates == []


def test_cli_federates_before_fit(start_series):
    class Cli(LightningCLI):
        """Skips the parsing of arguments, which needs jsonargparse."""

        def __init__(self):
            self.trainer = lightning.Trainer(**QUIET)
            self._run_subcommand("fit")

        def _prepare_subcommand_kwargs(self, _subcommand):
            return {"model": module, "train_dataloaders": loader()}

        def before_fit(self):
            federate(self.trainer, steps=3, **series.arguments("north"))

    series = start_series(network(), ["north"], 1)
    module = Regression()
    Cli()
    assert_final(module, series, 1, fedavg([loader()], rounds=1, steps=3))


def test_placeholder_for_a_sites_class_weights_is_refused(start_series):
    series = start_series(Weighted([1.0, 1.0]), ["north"], 1)
    module = Weighted(OWN_WEIGHTS)
    with pytest.raises(UpdateError, match=r"loss\.weight.*--exclude"):
        federated(series).fit(module, labeled())
    assert module.loss.weight.tolist() == OWN_WEIGHTS
    assert not series.has_update(1, "north")


@pytest.mark.parametrize("own", [7.0, [7.0, 7.0], [2.0, 7.0]], ids=str)
def test_placeholder_for_positive_weights_is_refused_in_any_loop(start_series, own):
    def model(weights):
        losses = {name: nn.BCEWithLogitsLoss(pos_weight=weights) for name in ("loss", "score")}
        return nn.ModuleDict({"net": network(), **losses})

    weights = torch.tensor(own)
    series = start_series(model(torch.ones_like(weights)), ["north"], 1)
    site = Site(nn.DataParallel(model(weights)), **series.arguments("north"))
    with site, pytest.raises(UpdateError, match=r"'loss\.pos_weight', 'score\.pos_weight'"):
        next(site.rounds())
    assert weights.tolist() == own


def test_other_buffers_of_a_loss_are_loaded(start_series):
    def model(center):
        loss = nn.MSELoss()
        loss.register_buffer("center", torch.tensor(center))
        return nn.ModuleDict({"net": network(), "loss": loss})

    series = start_series(model([0.0, 0.0]), ["north"], 1)
    resumed = model([0.1, 0.2])
    with Site(resumed, **series.arguments("north")) as site:
        next(site.rounds())
    assert resumed.loss.center.tolist() == [0, 0]


@pytest.mark.parametrize(
    ("make_initial", "updates", "own"),
    [
        (lambda: Weighted(OWN_WEIGHTS), {}, OWN_WEIGHTS),
        (lambda: Weighted(OWN_WEIGHTS), {}, [1.0, 1.0]),
        (lambda: Weighted([1.0, 1.0]), {"tensors": {"exclude": ["loss.weight"]}}, OWN_WEIGHTS),
        (lambda: Weighted([1.0, 1.0]).net, {}, OWN_WEIGHTS),
    ],
    ids=["shared", "from the series", "excluded", "only the network"],
)
def test_class_weights_that_are_shared_or_local_work(start_series, make_initial, updates, own):
    series = start_series(make_initial(), ["north"], 2, updates=updates)
    module = Weighted(own)
    federated(series).fit(module, labeled())
    assert module.loss.weight.tolist() == OWN_WEIGHTS
    assert series.wait().succeeded


@pytest.mark.parametrize(("max_epochs", "empty"), [(1, 3), (5, 5), (None, 1000)])
def test_exhausted_stream_fails(start_series, max_epochs, empty):
    series = start_series(network(), ["north"], 1)
    trainer = federated(series, options=COUNTED, max_epochs=max_epochs, callbacks=[at_most(1010)])
    with pytest.raises(SettingsError, match=f"no batch in {empty} epochs"):
        trainer.fit(Regression(), iter(loader(4)))
    assert trainer.current_epoch == empty


@pytest.mark.parametrize(("max_epochs", "period"), [(1, 2), (-1, 20)], ids=["gaps", "live"])
def test_stream_may_pause(start_series, max_epochs, period):
    series = start_series(network(), ["north"], 1)
    module = Regression()
    trainer = federated(series, steps=5, options=COUNTED, max_epochs=max_epochs)
    trainer.fit(module, Stream(lambda number: number % period == 0))
    assert_final(module, series, 1, fedavg([loader(4)], rounds=1, steps=5))


def test_module_without_an_optimizer_is_refused(start_series):
    class Fitting(Regression):
        def configure_optimizers(self):
            return None

        def training_step(self, _batch):
            pytest.fail("the training has started")

    module = Fitting()
    module.automatic_optimization = False
    with pytest.raises(SettingsError, match="configure_optimizers"):
        federated(start_series(network(), ["north"], 1)).fit(module, loader())


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        ("trainer", "_logger_connector"),
        ("trainer.fit_loop", "_combined_loader"),
        ("trainer.fit_loop.__class__", "_iteration_based_training"),
        ("trainer.fit_loop.epoch_loop.val_loop", "_combined_loader"),
        ("trainer.fit_loop.epoch_loop.val_loop", "_data_source"),
        ("trainer.fit_loop.epoch_loop.val_loop", "_stage"),
        ("trainer.fit_loop.epoch_loop.val_loop", "_trainer_fn"),
        ("package.callbacks.EarlyStopping", "_run_early_stopping_check"),
        ("package.strategies.launchers", "_MultiProcessingLauncher"),
    ],
)
def test_lightning_without_a_private_name_is_refused(monkeypatch, owner, name):
    roots = SimpleNamespace(trainer=lightning.Trainer(**QUIET), package=lightning.pytorch)
    monkeypatch.delattr(attrgetter(owner)(roots), name)
    tested = lightning.__version__.rpartition(".")[0]
    monkeypatch.setattr(lightning.pytorch, "__version__", "9.0.0")
    with pytest.raises(SettingsError, match=f"9.0.0 .*{name}.* {tested}"):
        federate(roots.trainer, steps=1)


def test_lightning_that_hides_the_sampler_is_refused(monkeypatch):
    """With several ranks, the update's weight would count examples that are never sampled."""

    def renamed(self, sampler):
        self._inner = sampler

    monkeypatch.setattr(_DatasetSamplerWrapper, "__init__", renamed)
    monkeypatch.setattr(_DatasetSamplerWrapper, "__len__", lambda self: len(self._inner))
    with pytest.raises(SettingsError, match="_sampler"):
        federate(lightning.Trainer(**QUIET), steps=1)


def test_newer_lightning_with_the_same_names_works(start_series, monkeypatch):
    monkeypatch.setattr(lightning.pytorch, "__version__", "9.0.0")
    series = start_series(network(), ["north"], 1)
    module = Regression()
    federated(series).fit(module, loader())
    assert_final(module, series, 1, fedavg([loader()], rounds=1, steps=3))
