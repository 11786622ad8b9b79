"""Advance ``Site.rounds`` from the events of a trainer, which owns the loop."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import torch

from gradsharding._shared.text import abbreviate
from gradsharding._site.in_process.messages import tell
from gradsharding.api.fields import describe_value
from gradsharding.errors import SettingsError
from gradsharding.formats.metadata.num_examples import written

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from gradsharding._site.training.current_round import Round
    from gradsharding._site.training.site import Site
    from gradsharding._site.training.trainer.learning_rate import LearningRateFollower

ALREADY_FINISHED = "the series has already finished: its final model is loaded, without training"

_MAX_SHOWN_SETTINGS = 5


class RoundLoss:
    """The losses of one round's batches. They stay on the device, so that no step waits for it."""

    def __init__(self) -> None:
        self._sum = torch.zeros(())
        self._finite_batches = torch.zeros(())
        self.batches = 0

    def add(self, loss: torch.Tensor) -> None:
        """Record a batch's share of its optimizer step's loss."""
        # Like the Trainer's log, skip a NaN, which a batch without labels causes.
        self._sum = self._sum + loss.detach().float().nan_to_num(0.0, 0.0, 0.0)
        self._finite_batches = self._finite_batches + loss.isfinite()
        self.batches += 1

    def mean(self, steps: float) -> torch.Tensor:
        """Return the loss per optimizer step, which is NaN if no batch had a finite one."""
        finite_share = self._finite_batches / self.batches
        return self._sum / (steps * finite_share)


class TrainerDriver(ABC):
    """What the callbacks of all trainers have in common. The arguments are ``federate``'s."""

    _site: Site
    _rounds: Iterator[Round]

    def __init__(
        self,
        trainer: Any,
        make_site: Callable[..., Site],
        steps: int,
        num_examples: int | None,
        on_round: Callable[[Round], object] | None,
        lr_setting: str | None,
    ) -> None:
        self._trainer = trainer
        self._make_site = make_site
        self._steps = steps
        self._num_examples = num_examples
        self._on_round = on_round
        self._lr_setting = lr_setting
        self._learning_rate: LearningRateFollower | None = None
        self._open_site = ExitStack()
        self._round: Round | None = None
        """The round that was last entered, or None once the final model is loaded."""
        self._steps_taken = 0
        """Optimizer steps since a global model was loaded."""
        self._loss = RoundLoss()
        self._reported: set[str] = set()
        self._reported_settings: set[str] = set()

    @abstractmethod
    def _is_first_rank(self) -> bool:
        """Check whether this process speaks for the site."""

    @abstractmethod
    def _check_step_limit(self, current: Round) -> None:
        """Compare the trainer's last step with the series', at the start of each round."""

    @abstractmethod
    def _training_metrics(self) -> dict[str, float]:
        """Return the round's mean loss over all ranks."""

    @abstractmethod
    def _submit_evaluation(self) -> None:
        """Score the global model that has just been loaded."""

    def _open(self, model: torch.nn.Module, optimizer: Any, scheduler: Any) -> Site:
        site = self._make_site(model, optimizer=optimizer, scheduler=scheduler)
        self._site = self._open_site.enter_context(site)
        site._may_await_deadline = False
        self._rounds = site.rounds()
        return site

    def _load_next_model(self) -> None:
        self._round = next(self._rounds, None)
        self._steps_taken = 0
        self._loss = RoundLoss()
        if self._round is not None:
            self._check_step_limit(self._round)
            self._set_learning_rate(self._round)
            self._announce(self._round)
        if self._site.wants_evaluation:
            self._submit_evaluation()

    def _submit_update(self) -> None:
        # A short update would all but vanish from a secure sum, and so expose those of other sites.
        if self._steps_taken == self._steps or not self._site.is_secure:
            self._site.submit(num_examples=self._num_examples, metrics=self._training_metrics())

    def _steps_left(self, number: int, rounds: int) -> int:
        """Count the series' steps from the start of a round."""
        return (rounds - number + 1) * self._steps

    def _report_late_start(self, current: Round, global_step: int, remedy: str) -> None:
        if current.number > 1 and global_step == 0:
            self._warn(
                f"the Trainer joins round {current.number} at step 0, so its optimizer, learning "
                "rate schedule and data start from the beginning: if this site has trained in the "
                f"series before, {remedy}"
            )

    def _set_learning_rate(self, current: Round) -> None:
        if self._learning_rate is not None:
            self._learning_rate.follow(current.settings)

    def _announce(self, current: Round) -> None:
        if self._on_round is not None:
            self._on_round(current)
        else:
            self._report_ignored_settings(current)

    def _report_ignored_settings(self, current: Round) -> None:
        ignored = sorted(name for name in current.settings if name != self._lr_setting)
        if self._reported_settings.issuperset(ignored):
            return
        self._reported_settings.update(ignored)
        fix = "apply them with federate's on_round"
        if self._lr_setting is None:
            example = "learning_rate" if "learning_rate" in ignored else "lr"
            fix = (
                f'pass lr_setting="{example}" to federate to follow the learning rate, and on_round '
                "to apply other settings"
            )
        names = abbreviate(ignored, _MAX_SHOWN_SETTINGS, describe_value)
        self._warn(f"ignoring the series' trainerSettings {names}: {fix}")

    def _warn_once(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            self._warn(message)

    def _warn(self, message: str) -> None:
        if self._is_first_rank():
            tell(message)


def checked_count(num_examples: int | None) -> int:
    """Validate the weight of a site's updates now, and not after a round of training."""
    if num_examples is None:
        raise SettingsError(
            "the training set has no length, so the weight of this site's updates is unknown: "
            "pass num_examples to federate"
        )
    written(num_examples)
    return num_examples


def refuse_in_secure_series(is_used: Mapping[str, bool]) -> None:
    """Raise SettingsError for the first of these settings that the trainer uses."""
    for setting, used in is_used.items():
        if used:
            raise SettingsError(
                f"a secure series does not allow {setting}, because it keeps state that a site "
                "cannot discard after an abandoned round: change the Trainer's arguments"
            )
