"""Run a LightningModule's validation in the middle of ``fit``, without changing what follows."""

from __future__ import annotations

from statistics import fmean
from typing import Any

import torch.distributed as dist

from gradsharding._site.training.trainer.lightning.setups import package_of, size_of


def validate(trainer: Any) -> tuple[dict[str, float], int | None]:
    """Return what the module logs in its validation, and the number of examples.

    ``Trainer.validate`` would end the fit. This runs a loop of its own, without the callbacks and
    with separate metrics, so that it counts neither for early stopping nor for a checkpoint.
    """
    epoch_loop = trainer.fit_loop.epoch_loop
    own_loop = epoch_loop.val_loop
    own_logs = trainer._logger_connector
    callbacks = trainer.callbacks
    stage = trainer.state.stage
    loop = type(own_loop)(
        trainer, own_loop._trainer_fn, own_loop._stage, verbose=False, inference_mode=False
    )
    loop._data_source = own_loop._data_source
    epoch_loop.val_loop = loop
    trainer._logger_connector = type(own_logs)(trainer)
    trainer.callbacks = []
    trainer.validating = True
    try:
        with package_of(trainer).utilities.seed.isolate_rng():  # a loader draws a seed
            loop.run()
        scores = {name: float(value) for name, value in trainer.callback_metrics.items()}
        return mean_over_ranks(trainer, scores), size_of(loop._combined_loader.flattened)
    finally:
        loop.teardown()
        epoch_loop.val_loop = own_loop
        trainer._logger_connector = own_logs
        trainer.callbacks = callbacks
        trainer.state.stage = stage


def mean_over_ranks(trainer: Any, values: dict[str, float]) -> dict[str, float]:
    """Average each value over the ranks that have it. Without ``sync_dist``, each has its own."""
    if trainer.world_size == 1:
        return values
    gathered: list[Any] = [None] * trainer.world_size
    dist.all_gather_object(gathered, values)
    return {name: fmean(each[name] for each in gathered if name in each) for name in values}
