"""Recognize a Lightning Trainer, and reject the setups in which it cannot be a site."""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from torch.utils.data import SubsetRandomSampler

from gradsharding._site.training.setups import DEEPSPEED, FSDP1
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    from collections.abc import Iterable

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")

_TESTED_VERSION = "2.6"
_PRIVATE_IN_TRAINER = attrgetter(
    "_logger_connector",
    "fit_loop._combined_loader",
    "fit_loop._iteration_based_training",
    "fit_loop.epoch_loop.val_loop._combined_loader",
    "fit_loop.epoch_loop.val_loop._data_source",
    "fit_loop.epoch_loop.val_loop._stage",
    "fit_loop.epoch_loop.val_loop._trainer_fn",
)
_PRIVATE_IN_PACKAGE = attrgetter(
    "callbacks.EarlyStopping._run_early_stopping_check",
    "strategies.launchers._MultiProcessingLauncher",
)
_PRIVATE_IN_SAMPLER = attrgetter("dataset._sampler")

_AVERAGES = (
    "would replace the final global model with this site's own average of the weights: remove it"
)
_TUNES = "would train outside the series' rounds: tune with another Trainer, and then remove it"
_REFUSED_CALLBACKS = {
    "WeightAveraging": _AVERAGES,
    "StochasticWeightAveraging": _AVERAGES,
    "ModelPruning": (
        "would rename the pruned weights, which the series' model would then lack: remove it, and "
        "prune the final model instead"
    ),
    "BatchSizeFinder": _TUNES,
    "LearningRateFinder": _TUNES,
}


def package_of(trainer: object) -> Any:
    """Return the Lightning package of a Trainer, or None for anything else. It imports nothing."""
    for name in _PACKAGES:
        package = sys.modules.get(name)
        if package is not None and isinstance(trainer, package.Trainer):
            return package
    return None


def check_private_names(trainer: Any) -> None:
    """Raise SettingsError if this Lightning lacks one of the private names that we use."""
    package = package_of(trainer)
    try:
        _PRIVATE_IN_TRAINER(trainer)
        _PRIVATE_IN_PACKAGE(package)
        wrapper = package.overrides.distributed.UnrepeatedDistributedSamplerWrapper
        _PRIVATE_IN_SAMPLER(wrapper([0], num_replicas=1, rank=0))
    except AttributeError as error:
        raise SettingsError(
            f"Lightning {package.__version__} lacks {error.name}, which federate needs: install "
            f"Lightning {_TESTED_VERSION}, with which it is tested"
        ) from error


def check_not_fitting(trainer: Any) -> None:
    """Raise SettingsError if it is too late to replace ``fit``."""
    if trainer.state.fn == "fit" and trainer.state.status == "running":
        raise SettingsError(
            "this Trainer's fit is already running, so the site would train alone: call federate "
            "before fit, not in a hook. With LightningCLI, call it in before_fit"
        )


def check_has_optimizer(trainer: Any) -> None:
    """Raise SettingsError if the Trainer has only Lightning's stand-in, which has no parameters."""
    if not any(optimizer.param_groups for optimizer in trainer.optimizers):
        raise SettingsError(
            "the module has no optimizer, but federate ends a round by counting optimizer steps: "
            "return one from configure_optimizers, or use Site"
        )


def check_strategy(trainer: Any) -> None:
    """Raise SettingsError if a site could not change the weights of the user's model in place."""
    strategies = package_of(trainer).strategies
    if isinstance(trainer.strategy, strategies.DeepSpeedStrategy):
        raise SettingsError(DEEPSPEED)
    if isinstance(trainer.strategy, strategies.FSDPStrategy):
        raise SettingsError(FSDP1)
    if isinstance(trainer.strategy.launcher, strategies.launchers._MultiProcessingLauncher):
        raise SettingsError(
            "a strategy that spawns or forks its ranks is not supported, because they train copies "
            'of the Trainer and the model: use strategy="ddp" in a script, or devices=1'
        )


def check_callbacks(trainer: Any) -> None:
    """Raise SettingsError for one of Lightning's callbacks that would undo a global model."""
    known = package_of(trainer).callbacks
    for callback in trainer.callbacks:
        for name, reason in _REFUSED_CALLBACKS.items():
            if isinstance(callback, getattr(known, name, ())):  # older versions lack some
                raise SettingsError(f"the callback {type(callback).__name__} {reason}")


def size_of(loaders: Iterable[Any]) -> int | None:
    """Count the examples of all loaders, on all ranks. None if one does not tell."""
    try:
        return sum(map(_count, loaders))
    except AttributeError, TypeError:
        return None


def _count(loader: Any) -> int:
    sampler = getattr(loader, "sampler", None)
    # With several ranks, Lightning keeps the user's sampler inside one of its own.
    sampler = getattr(getattr(sampler, "dataset", None), "_sampler", sampler)
    return len(sampler if isinstance(sampler, SubsetRandomSampler) else loader.dataset)
