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
        # Our own files are not recorded, or ``final.ckpt`` would stay the best if rounds are added.
        self._save = trainer.save_checkpoint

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
        kind = package_of(trainer).callbacks.ModelCheckpoint
        savers = [each for each in trainer.checkpoint_callbacks if isinstance(each, kind)]
        # Loading a file restores every saver's ``best_model_path``, so name all before saving any.
        renamed = [saver for saver in savers if self._lacks_global_best(saver)]
        for saver in renamed:
            self._name_final_as_best(saver)
        for path in sorted({saver.best_model_path for saver in renamed}):
            sharing = [saver for saver in renamed if saver.best_model_path == path]
            self._save(path, weights_only=all(saver.save_weights_only for saver in sharing))
            self._warn(
                "Lightning's best checkpoint was not a global model of this run, so "
                f"best_model_path now names the final one: {path}"
            )
        for saver in savers:
            is_outdated = renamed or not self._is_among(saver.last_model_path, self._final_paths)
            if saver.last_model_path and is_outdated:  # without one, the saver itself writes it
                self._save_as_last(saver)

    def _lacks_global_best(self, saver: Any) -> bool:
        has_global_best = self._is_among(saver.best_model_path, self.global_paths)
        return saver.save_top_k != 0 and not has_global_best

    def _is_among(self, path: str, paths: set[str]) -> bool:
        """Let rank 0 decide, since all must save. The others may prefer or see other files."""
        return bool(self._trainer.strategy.broadcast(realpath(path) in paths))

    def _name_final_as_best(self, saver: Any) -> None:
        trainer = self._trainer
        path = saver.format_checkpoint_name({}, "final")
        version = 1
        while saver.file_exists(path, trainer):
            path = saver.format_checkpoint_name({}, "final", ver=version)
            version += 1
        saver.best_model_path = path
        saver.best_model_score = trainer.callback_metrics.get(saver.monitor, saver.best_model_score)

    def _save_as_last(self, saver: Any) -> None:
        if saver.save_last == "link":  # or the write could replace the link's target
            self._trainer.strategy.remove_checkpoint(saver.last_model_path)
        self._save(saver.last_model_path, saver.save_weights_only)
