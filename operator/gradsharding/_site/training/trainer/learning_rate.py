"""Make the Trainer's schedule follow a learning rate in the series' settings.

Each round's rates are computed from the groups' ``initial_lr``, which never changes and is
part of a checkpoint. Every rank, and a site that has resumed, therefore gets the same rates.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import LambdaLR

from gradsharding.api.fields import describe_value
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class LearningRateFollower:
    """Applies the setting ``name`` to a schedule. Raises SettingsError if that is not possible."""

    def __init__(self, schedule: Any, name: str, warn: Callable[[str], None]) -> None:
        # Other schedules, and subclasses such as Adafactor's, may ignore their base rates.
        if type(schedule) is not LambdaLR:
            raise SettingsError(
                f"lr_setting needs a LambdaLR schedule, not {type(schedule).__name__}: use one, "
                "as Hugging Face's lr_scheduler_type linear, cosine and constant do, or set the "
                "rate in on_round"
            )
        self._schedule: Any = schedule
        self._own_rates = [float(group["initial_lr"]) for group in schedule.optimizer.param_groups]
        if self._own_rates[0] <= 0:
            raise SettingsError(
                "lr_setting scales all learning rates by that of the first parameter group, which "
                f"is {self._own_rates[0]}: give it a positive learning_rate"
            )
        self._name = name
        self._warn = warn
        self._last_problem: str | None = None

    def follow(self, settings: Mapping[str, Any]) -> None:
        """Apply a round's rate. A coordinator's typo must not end every site, so that only warns."""
        value = settings.get(self._name)
        rate = _positive_number(value)
        if rate is None:
            self._report_unusable(value)
            rate = self._own_rates[0]
        else:
            self._last_problem = None
        self._set_peak_rate(rate)

    def _report_unusable(self, value: object) -> None:
        problem = "is not set" if value is None else f"is {describe_value(value)}"
        if problem != self._last_problem:
            self._last_problem = problem
            self._warn(
                f"the series' trainerSettings.{self._name} {problem}, so this site uses its own "
                f"learning rate, {self._own_rates[0]}: ask the coordinator to set a positive number"
            )

    def _set_peak_rate(self, rate: float) -> None:
        schedule = self._schedule
        schedule.base_lrs = [rate * (own / self._own_rates[0]) for own in self._own_rates]
        apply_schedule(schedule)


def apply_schedule(schedule: Any) -> None:
    """Set the next step's rates again after changing a ``LambdaLR``, which has already set them."""
    # The Trainer logs this copy of them.
    schedule._last_lr = [
        base * factor(schedule.last_epoch)
        for base, factor in zip(schedule.base_lrs, schedule.lr_lambdas, strict=True)
    ]
    for group, current in zip(schedule.optimizer.param_groups, schedule._last_lr, strict=True):
        set_rate(group, current)


def set_rate(group: dict[str, Any], rate: float) -> None:
    """Set the learning rate of a parameter group."""
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].fill_(rate)  # a compiled step keeps reading the same tensor
    else:
        group["lr"] = rate


def _positive_number(value: object) -> float | None:
    """Read a rate. Text counts too, because PyYAML makes text of ``1e-3``."""
    try:
        number = float(str(value))
    except ValueError:
        return None
    return number if 0 < number < math.inf else None
