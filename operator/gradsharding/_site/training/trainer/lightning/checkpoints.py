"""Make each ``ModelCheckpoint`` name global models once the series has finished.

A site's validation favors the site's own training, so Lightning's best file is often a local model.
"""

from __future__ import annotations

from os.path import realpath
from typing import TYPE_CHECKING, Any

from gradsharding._site.training.trainer.lightning.setups import package_of

if TYPE_CHECKING:
    from collections.abc import Callable


class CheckpointFiles:
    """Knows which model each file holds.

    Attributes:
        global_paths: The files that hold a global model, also from before a checkpoint.
    """

    def __init__(self, trainer: Any, warn: Callable[[str], None]) -> None:
        self.global_paths: set[str] = set()
        self._final_paths: set[str] = set()
        self._trainer = trainer
        self._warn = warn

    def record(self, path: str, *, is_global: bool, is_final: bool) -> None:
        """Note a file that is about to be written. It may replace another of the same name."""
        path = realpath(path)
        if is_global:
            self.global_paths.add(path)
        else:
            self.global_paths.discard(path)
        if is_final:
            self._final_paths.add(path)

    def save_final_model(self) -> None:
        """Save the module, which holds the final model, wherever Lightning has left another."""
        trainer = self._trainer
        if trainer.fast_dev_run:
            return
        for saver in trainer.checkpoint_callbacks:
            if not isinstance(saver, package_of(trainer).callbacks.ModelCheckpoint):
                continue
            has_best = realpath(saver.best_model_path) in self.global_paths
            # Without ``sync_dist``, the ranks may prefer different files, but all must save.
            needs_best = trainer.strategy.broadcast(saver.save_top_k != 0 and not has_best)
            if needs_best:
                self._save_as_best(saver)
            # Loading the last file restores the ``best_model_path`` in it, so that must be new too.
            is_outdated = needs_best or realpath(saver.last_model_path) not in self._final_paths
            if saver.last_model_path and is_outdated:  # without one, the saver itself writes it
                self._save_as_last(saver)

    def _save_as_best(self, saver: Any) -> None:
        trainer = self._trainer
        path = saver.format_checkpoint_name({}, "final")
        version = 1
        while saver.file_exists(path, trainer):
            path = saver.format_checkpoint_name({}, "final", ver=version)
            version += 1
        saver.best_model_path = path
        saver.best_model_score = trainer.callback_metrics.get(saver.monitor, saver.best_model_score)
        trainer.save_checkpoint(path, saver.save_weights_only)
        self._warn(
            "Lightning's best checkpoint was not a global model of this run, so best_model_path "
            f"now names the final one: {path}"
        )

    def _save_as_last(self, saver: Any) -> None:
        if saver.save_last == "link":  # or the write could replace the link's target
            self._trainer.strategy.remove_checkpoint(saver.last_model_path)
        self._trainer.save_checkpoint(saver.last_model_path, saver.save_weights_only)
