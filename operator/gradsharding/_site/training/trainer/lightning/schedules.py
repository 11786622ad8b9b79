"""Look after a module's learning rate schedules where the series is longer than they are.

Past its end, a schedule gives 0, climbs back or raises, and building it again is not safe either.
So the schedules are held at their last step, and the site repeats the rates that it has recorded.
"""

from __future__ import annotations

import copy
import warnings
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from torch.optim.lr_scheduler import LambdaLR

from gradsharding._site.training.trainer.learning_rate import set_rate
from gradsharding._site.training.trainer.lightning.setups import package_of
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    from gradsharding._site.training.trainer.lightning.limits import FitLimits

_ROUNDING = 1e-9
"""The share of the previous rate that may remain where a schedule computes 0."""


class Schedules:
    """All of a module's schedules. To a ``Site``, this is the scheduler.

    Attributes:
        recorded: The rates at each percent of the plan, relative to the peak. None once a rate has
            changed between two batches, as by ``on_round`` or at a plateau, because that must stay.
    """

    def __init__(self, trainer: Any, limits: FitLimits) -> None:
        self.recorded: dict[int, list[float]] | None = {}
        self._trainer = trainer
        self._limits = limits
        self._series_end = 0
        self._next_rates: list[float] = []
        self._held: dict[str, Any] | None = None

    @property
    def schedulers(self) -> list[Any]:
        """The module's learning rate schedulers."""
        return [config.scheduler for config in self._trainer.lr_scheduler_configs]

    @property
    def is_outgrown(self) -> bool:
        """Whether the next step is past those for which the schedules were planned."""
        return self._is_planned and self._limits.steps >= self._limits.planned_steps

    @property
    def _is_planned(self) -> bool:
        return self._limits.follows_series and bool(self.schedulers)

    def check_length(self) -> None:
        """Raise SettingsError for a schedule that ends with the script's epochs, before the series."""
        trainer = self._trainer
        limits = self._limits
        if not 0 < limits.own_steps < limits.planned_steps:
            return
        for config in trainer.lr_scheduler_configs:
            length = limits.own_steps if config.interval == "step" else limits.own_epochs
            if _ends_after(trainer, config, length):
                raise SettingsError(
                    f"the schedule {type(config.scheduler).__name__} ends with the script's "
                    f"max_epochs={limits.own_epochs}, but the series takes {trainer.max_epochs} "
                    "epochs at this site: in configure_optimizers, plan it from "
                    "self.trainer.max_epochs or self.trainer.estimated_stepping_batches, which "
                    "have the series' length there"
                )

    def start_round(self, steps_left: int) -> None:
        """Take note of the series' length, which may have changed."""
        self._series_end = self._limits.steps + steps_left
        self.prepare_rates()

    def prepare_rates(self) -> None:
        """Past the plan, give the next batch the rates that the plan had at the same share."""
        if not self._is_planned:
            return
        if self.recorded and self.is_outgrown:
            percent = 100 * self._limits.steps // self._series_end
            earlier = [each for each in self.recorded if each <= percent]
            nearest = max(earlier, default=min(self.recorded))
            self._set_rates([rate * self._peak() for rate in self.recorded[nearest]])
        self._next_rates = self._rates()

    def before_batch(self) -> None:
        """Record the batch's rates. From the last planned step on, prepare to hold the schedules."""
        if not self._is_planned:
            return
        limits = self._limits
        rates = self._rates()
        if rates != self._next_rates:
            self.recorded = None
        if self.recorded is not None and not self.is_outgrown:
            percent = 100 * limits.steps // limits.planned_steps
            self.recorded[percent] = [rate / self._peak() for rate in rates]
        if limits.steps + 1 >= limits.planned_steps:
            self._held = copy.deepcopy(self.state_dict())
            self._held["rates"] = rates

    def after_batch(self) -> None:
        """Undo what the batch has done to held schedules."""
        if self._held is not None:
            self.load_state_dict(self._held)
            self._set_rates(self._held["rates"])
            self._held = None

    def state_dict(self) -> dict[str, Any]:
        """Return the position of all schedules."""
        positions = [each.state_dict() for each in self.schedulers]
        return {"steps": self._limits.steps, "schedules": positions}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Return all schedules to a position."""
        self._limits.steps = state["steps"]
        for scheduler, position in zip(self.schedulers, state["schedules"], strict=True):
            scheduler.load_state_dict(position)

    def _peak(self) -> float:
        """Return the rate that ``lr_setting`` may change in each round."""
        scheduler = self.schedulers[0]
        if type(scheduler) is LambdaLR and scheduler.base_lrs[0] > 0:
            return float(scheduler.base_lrs[0])
        return 1.0

    def _rates(self) -> list[float]:
        return [float(group["lr"]) for group in self._groups()]

    def _set_rates(self, rates: list[float]) -> None:
        for group, rate in zip(self._groups(), rates, strict=False):
            set_rate(group, rate)

    def _groups(self) -> list[dict[str, Any]]:
        groups = [group for each in self._trainer.optimizers for group in each.param_groups]
        return [group for group in groups if group.get("lr") is not None]  # Adafactor may have none


def _ends_after(trainer: Any, config: Any, length: int) -> bool:
    """Step a copy of a new schedule, and check whether it raises or reaches 0 at this length."""
    module = trainer.lightning_module
    usual_step = package_of(trainer).LightningModule.lr_scheduler_step
    is_usual = module.automatic_optimization and type(module).lr_scheduler_step is usual_step
    if not is_usual or config.reduce_on_plateau or config.frequency != 1:
        return False  # a dry run would not step it as the training does
    shared = {id(each): each for each in (trainer, module, *module.parameters())}
    rates: list[float] = []
    try:
        scheduler = copy.deepcopy(config.scheduler, shared)
        with warnings.catch_warnings(action="ignore"):  # that the optimizer has not stepped
            for _ in range(length + 1):
                rates.append(max(float(group["lr"]) for group in scheduler.optimizer.param_groups))
                scheduler.step()
    except Exception:  # noqa: BLE001 - a schedule may be the user's own code
        return len(rates) > length  # an earlier error says nothing about the series
    return _ends_at_zero(rates)


def _ends_at_zero(rates: list[float]) -> bool:
    """Check the last two rates. A schedule that has come back from 0 before is meant to cycle."""
    peak = max(rates)
    has_vanished = any(after <= before * _ROUNDING for before, after in pairwise(rates[-3:]))
    positive = [rate > peak * _ROUNDING for rate in rates]
    falls = sum(before and not after for before, after in pairwise(positive))
    return peak > 0 and has_vanished and falls == 1
