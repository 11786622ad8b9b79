"""Make a Lightning Trainer without ``max_steps`` last as long as its series.

``configure_optimizers`` plans its schedules from the Trainer's limits, so those get the series'
length first. They rise only when they would end the training too soon: the series may grow, and
``max_steps`` counts the steps of every optimizer.
"""

from __future__ import annotations

import math
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from gradsharding._site.training.trainer.lightning.patching import preceded, replaced
from gradsharding._site.training.trainer.lightning.setups import package_of
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    from collections.abc import Iterator

_DEFAULT_EPOCHS = 1000
_MIN_EMPTY_EPOCHS = 3


class FitLimits:
    """The limits of one call of ``Trainer.fit``.

    Attributes:
        follows_series: Whether the user has left ``max_steps`` unset.
        own_epochs: The script's own ``max_epochs``.
        own_steps: The steps of those epochs. 0 for a stream, after resuming, or with ``max_steps``.
        planned_steps: The steps for which the schedules were planned.
        steps: The batches that have stepped an optimizer, also before a checkpoint.
    """

    def __init__(self, trainer: Any) -> None:
        self.follows_series: bool = trainer.max_steps == -1
        self.own_epochs = _own_epochs(trainer)
        self.own_steps = 0
        self.planned_steps = 0
        self.steps = 0
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._needs_epochs = False

    @contextmanager
    def following(self) -> Iterator[None]:
        """Take over the limits, and give the user's back for a later ``fit``."""
        loop = self._loop
        own = (loop.min_epochs, loop.max_epochs, loop.min_steps, loop.max_steps)
        if not self.follows_series:
            yield
            return
        loop.max_epochs = self.own_epochs  # for ``setup``. Lightning would warn if it were unset
        try:
            with (
                # No hook runs at these moments.
                preceded(self._trainer.strategy, "setup_optimizers", self._plan_epochs),
                # ``estimated_stepping_batches`` calls this one, if ``setup`` already reads it.
                preceded(loop, "setup_data", self._plan_epochs),
                preceded(loop, "run", self._allow_start),
                # With ``max_steps``, resuming at the end of an epoch would repeat a batch.
                replaced(loop, "_iteration_based_training", lambda: False),
            ):
                yield
        finally:
            loop.min_epochs, loop.max_epochs = own[:2]
            loop.epoch_loop.min_steps, loop.epoch_loop.max_steps = own[2:]

    def plan(self, steps: int) -> None:
        """Set the steps. The epochs stay the script's own until a schedule may need them."""
        self.planned_steps = steps
        if self.follows_series:
            self._loop.epoch_loop.max_steps = steps
            self._needs_epochs = True

    def _plan_epochs(self, *_: Any) -> None:
        if not self._needs_epochs:
            return
        self._needs_epochs = False
        trainer = self._trainer
        self._loop.max_epochs = self.planned_steps  # a bound, unless the loader's length is known
        # A loader that is set up now would not get its state from the checkpoint.
        if trainer.ckpt_path is not None:
            return
        self._loop.setup_data()
        if 0 < trainer.num_training_batches < math.inf:
            per_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            self._loop.max_epochs = math.ceil(self.planned_steps / per_epoch)
            self.own_steps = self.own_epochs * per_epoch

    def _allow_start(self) -> None:
        self.allow_step()
        self.allow_epoch()

    def allow_step(self) -> None:
        """Keep ``max_steps`` from ending the training now."""
        if self.follows_series:
            needed = self._trainer.global_step + 1
            self._loop.epoch_loop.max_steps = max(self._loop.max_steps, needed)

    def allow_epoch(self) -> None:
        """Keep ``max_epochs`` from ending the training now."""
        if self.follows_series:
            needed = self._loop.epoch_progress.current.processed + 1
            self._loop.max_epochs = max(self._loop.max_epochs, needed)

    def check_progress(self, empty_epochs: int) -> None:
        """Raise SettingsError once the script itself would have stopped waiting for a batch."""
        is_limited = self.follows_series and self.own_epochs != -1
        if is_limited and empty_epochs >= max(self.own_epochs, _MIN_EMPTY_EPOCHS):
            raise SettingsError(
                f"the training data has had no batch in {empty_epochs} epochs in a row: pass "
                "a loader that starts again in each epoch, not an iterator, or set max_epochs=-1 "
                "to wait for a live stream"
            )

    def stop(self) -> None:
        """End the training, whatever minimum the user has set."""
        self._trainer.should_stop = True
        self._trainer.check_val_every_n_epoch = 1  # a saver needs the final model's score
        self._loop.min_epochs = 0
        self._loop.epoch_loop.min_steps = None

    def saved(self) -> dict[str, int]:
        """Return the plan, because some schedules restore their length and others do not."""
        return {
            "steps": self.steps,
            "planned_steps": self.planned_steps,
            "max_epochs": self._loop.max_epochs,
        }

    def restore(self, saved: dict[str, Any], checkpoint: dict[str, Any], steps_left: int) -> None:
        """Continue a checkpoint's plan. One from outside a series gets the series' steps added."""
        self.steps = saved.get("steps", checkpoint.get("global_step", 0))
        self.plan(saved.get("planned_steps", self.steps + steps_left))
        if self.follows_series:
            epochs = saved.get("max_epochs", self.planned_steps)
            self._loop.max_epochs = max(epochs, checkpoint.get("epoch", 0) + 1)
            self._needs_epochs = False
            self.own_steps = 0


def _own_epochs(trainer: Any) -> int:
    """Return the ``max_epochs`` that Lightning itself would use, if ``max_steps`` is unset."""
    if trainer.max_epochs is not None:
        return int(trainer.max_epochs)
    timer = package_of(trainer).callbacks.Timer
    has_max_time = any(isinstance(callback, timer) for callback in trainer.callbacks)
    return -1 if has_max_time else _DEFAULT_EPOCHS
