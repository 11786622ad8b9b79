"""Recognize a Lightning Trainer, and reject the setups in which it cannot be a site."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from torch.utils.data import SubsetRandomSampler

from gradsharding._site.training.setups import DEEPSPEED, FSDP1
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    from collections.abc import Iterable

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")

_AVERAGES = (
    "would replace the final global model with this site's own average of the weights: remove it"
)
_TUNES = "would train outside the series' rounds: tune with another Trainer, and then remove it"
_REFUSED_CALLBACKS = {
    "WeightAveraging": _AVERAGES,
    "StochasticWeightAveraging": _AVERAGES,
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
