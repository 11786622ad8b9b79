"""Make a Lightning Trainer without ``max_steps`` last as long as its series.

``configure_optimizers`` plans its schedules from the Trainer's limits, so those get the series'
length first. They rise only when they would end the training too soon: the series may grow, and
``max_steps`` counts the steps of every optimizer.
"""

from __future__ import annotations

import copy
import math
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from gradsharding._site.training.trainer.learning_rate import set_rate
from gradsharding._site.training.trainer.lightning.patching import preceded, replaced

if TYPE_CHECKING:
    from collections.abc import Iterator

_CHECKPOINT_KEY = "gradsharding"


class FitLimits:
    """The limits and schedules of one call of ``Trainer.fit``. To a ``Site``, it is the scheduler.

    Attributes:
        follows_series: Whether the user has left ``max_steps`` unset.
        planned_steps: The steps for which the schedules were planned.
        steps: The batches that have stepped an optimizer, also before a checkpoint.
    """

    def __init__(self, trainer: Any) -> None:
        self.follows_series: bool = trainer.max_steps == -1
        self.planned_steps = 0
        self.steps = 0
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._held: tuple[dict[str, Any], list[float]] | None = None

    @contextmanager
    def following(self) -> Iterator[None]:
        """Take over the limits, and give the user's back for a later ``fit``."""
        loop = self._loop
        own = (loop.min_epochs, loop.max_epochs, loop.min_steps, loop.max_steps)
        if not self.follows_series:
            yield
            return
        loop.max_epochs = -1  # or Lightning warns that it is unset
        try:
            with (
                # No hook runs at these two moments.
                preceded(self._trainer.strategy, "setup_optimizers", self._plan_epochs),
                preceded(loop, "run", self._allow_start),
                # With ``max_steps``, resuming at the end of an epoch would repeat a batch.
                replaced(loop, "_iteration_based_training", lambda: False),
            ):
                yield
        finally:
            loop.min_epochs, loop.max_epochs = own[:2]
            loop.epoch_loop.min_steps, loop.epoch_loop.max_steps = own[2:]

    def plan(self, steps: int) -> None:
        """Set both limits. The epochs are only a bound, until the loader's length is known."""
        self.planned_steps = steps
        if self.follows_series:
            self._loop.epoch_loop.max_steps = steps
            self._loop.max_epochs = steps

    def _plan_epochs(self) -> None:
        trainer = self._trainer
        # A loader that is set up now would not get its state from the checkpoint.
        if trainer.ckpt_path is not None:
            return
        self._loop.setup_data()
        if 0 < trainer.num_training_batches < math.inf:
            per_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            self._loop.max_epochs = math.ceil(self.planned_steps / per_epoch)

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

    def stop(self) -> None:
        """End the training, whatever minimum the user has set."""
        self._trainer.should_stop = True
        self._loop.min_epochs = 0
        self._loop.epoch_loop.min_steps = None

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Record the plan, because some schedules restore their length and others do not."""
        checkpoint[_CHECKPOINT_KEY] = {
            "steps": self.steps,
            "planned_steps": self.planned_steps,
            "max_epochs": self._loop.max_epochs,
        }

    def restore(self, checkpoint: dict[str, Any], steps_left: int) -> None:
        """Continue a checkpoint's plan. One from outside a series gets the series' steps added."""
        saved = checkpoint.get(_CHECKPOINT_KEY, {})
        self.steps = saved.get("steps", checkpoint.get("global_step", 0))
        self.plan(saved.get("planned_steps", self.steps + steps_left))
        if self.follows_series:
            epochs = saved.get("max_epochs", self.planned_steps)
            self._loop.max_epochs = max(epochs, checkpoint.get("epoch", 0) + 1)

    @property
    def schedulers(self) -> list[Any]:
        """The module's learning rate schedulers."""
        return [config.scheduler for config in self._trainer.lr_scheduler_configs]

    def before_batch(self) -> None:
        """From the last planned step on, record the schedules: past it, they give zero or raise."""
        if self.follows_series and self.schedulers and self.steps + 1 >= self.planned_steps:
            rates = [float(group["lr"]) for group in self._groups()]
            self._held = (copy.deepcopy(self.state_dict()), rates)

    def after_batch(self) -> None:
        """Undo what the batch has done to recorded schedules."""
        if self._held is not None:
            state, rates = self._held
            self._held = None
            self.load_state_dict(state)
            for group, rate in zip(self._groups(), rates, strict=False):
                set_rate(group, rate)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for each in self._trainer.optimizers for group in each.param_groups]

    def state_dict(self) -> dict[str, Any]:
        """Return the position of all schedules."""
        return {"steps": self.steps, "schedules": [each.state_dict() for each in self.schedulers]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Return all schedules to a position."""
        self.steps = state["steps"]
        for scheduler, position in zip(self.schedulers, state["schedules"], strict=True):
            scheduler.load_state_dict(position)
