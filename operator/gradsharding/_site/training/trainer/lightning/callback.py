"""Drive a ``Site`` from the hooks of Lightning's Trainer.

The site opens before the optimizers exist, because their schedules need the series' length. A round
ends after the hooks of its last batch, but before the Trainer validates and saves, so a checkpoint
of that step holds the next global model.
"""

from __future__ import annotations

from contextlib import contextmanager
from inspect import signature
from typing import TYPE_CHECKING, Any

import torch

from gradsharding._shared.documents.site_failure import recording_usage_errors
from gradsharding._site.training.exchange import Interrupted
from gradsharding._site.training.setups import check_optimizer
from gradsharding._site.training.trainer.driver import (
    ALREADY_FINISHED,
    TrainerDriver,
    checked_count,
    refuse_in_secure_series,
)
from gradsharding._site.training.trainer.learning_rate import LearningRateFollower
from gradsharding._site.training.trainer.lightning.checkpoints import CheckpointFiles
from gradsharding._site.training.trainer.lightning.limits import FitLimits
from gradsharding._site.training.trainer.lightning.patching import LocalFunction, preceded, replaced
from gradsharding._site.training.trainer.lightning.schedules import Schedules
from gradsharding._site.training.trainer.lightning.scoring import mean_over_ranks, validate
from gradsharding._site.training.trainer.lightning.setups import (
    check_callbacks,
    check_has_optimizer,
    package_of,
    size_of,
)
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from functools import partial

    from gradsharding._site.training.current_round import Round

_BATCH_END = "on_train_batch_end"
_CHECKPOINT_KEY = "gradsharding"


class _Optimizers:
    """All of a module's optimizers, which a ``Site`` takes for one with others inside it."""

    def __init__(self) -> None:
        self.optimizers: list[Any] = []

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]


def callback_class(trainer: Any) -> type[LightningCallback]:
    """Derive the callback from the trainer's own package, since Lightning rejects a mix."""
    return type("SeriesCallback", (LightningCallback, package_of(trainer).Callback), {})


class LightningCallback(TrainerDriver):
    """Takes part in a series during one call of ``Trainer.fit``."""

    _limits: FitLimits
    _schedules: Schedules
    _optimizers: _Optimizers
    _files: CheckpointFiles
    _series_steps = 0
    """The steps that the series had left when the site opened."""
    _global_step = 0
    """The Trainer's count before the current batch."""
    _epochs_since_batch = 0
    _may_resume = False
    _has_stepped = False
    _moves_batch_end = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a DataLoader's worker an empty callback, since a site has threads and locks."""
        return package_of(self._trainer).Callback, ()

    def run(self, fit: partial[Any]) -> Any:
        """Call the Trainer's own ``fit`` with this callback attached, and close the site."""
        trainer = self._trainer
        self._limits = FitLimits(trainer)
        self._schedules = Schedules(trainer, self._limits)
        self._optimizers = _Optimizers()
        self._files = CheckpointFiles(trainer, self._warn)
        arguments = signature(fit.func).bind(*fit.args, **fit.keywords).arguments
        self._may_resume = (arguments.get("ckpt_path") or trainer.ckpt_path) is not None
        validation_epochs = trainer.check_val_every_n_epoch
        trainer.callbacks.append(self)
        try:
            with (
                self._open_site,
                self._limits.following(),
                preceded(trainer.strategy, "setup_optimizers", self._plan_unless_resuming),
            ):
                return fit()
        finally:
            trainer.check_val_every_n_epoch = validation_epochs
            trainer.callbacks = [each for each in trainer.callbacks if each is not self]

    def setup(self, trainer: Any, module: Any, **_: Any) -> None:
        """Open the site, and plan. By now the ranks are connected, and all callbacks are known."""
        with recording_usage_errors():
            check_callbacks(trainer)
        others = [each for each in trainer.callbacks if each is not self]
        savers = trainer.checkpoint_callbacks
        trainer.callbacks = [*(each for each in others if each not in savers), self, *savers]
        site = self._open(module, self._optimizers, self._schedules)
        if site.is_secure:
            has_scaler = getattr(trainer.precision_plugin, "scaler", None) is not None
            refuse_in_secure_series(
                {
                    'precision="16-mixed" (use "bf16-mixed")': has_scaler,
                    "a checkpoint callback (set enable_checkpointing=False)": bool(savers),
                }
            )
        offer = site._preview()
        self._series_steps = max(1, self._steps_left(offer.round, offer.rounds))
        # A checkpoint, and so its plan, is read after ``setup``, or even after the schedules exist.
        self._limits.plan(offer.rounds * self._steps if self._may_resume else self._series_steps)

    def _plan_unless_resuming(self, *_: Any) -> None:
        """Plan for the remaining rounds after all, if ``ckpt_path="last"`` has found no file."""
        trainer = self._trainer
        if trainer.ckpt_path is None and not trainer.strategy.restore_checkpoint_after_setup:
            self._limits.plan(self._series_steps)

    def on_load_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Continue the checkpoint's plan."""
        saved = checkpoint.get(_CHECKPOINT_KEY, {})
        self._limits.restore(saved, checkpoint, self._series_steps)
        self._schedules.recorded = saved.get("rates", {})
        self._files.global_paths = set(saved.get("global_paths", ()))

    def on_save_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Add the plan to a checkpoint."""
        checkpoint[_CHECKPOINT_KEY] = {
            **self._limits.saved(),
            "rates": self._schedules.recorded,
            "global_paths": sorted(self._files.global_paths),
        }

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Load the first global model, over the weights of any checkpoint."""
        self._optimizers.optimizers = list(trainer.optimizers)
        with recording_usage_errors():
            check_has_optimizer(trainer)
            check_optimizer(self._optimizers)
            self._schedules.check_length()
            if self._num_examples is None:
                loaders = trainer.fit_loop._combined_loader.flattened
                self._num_examples = checked_count(size_of(loaders))
            if self._lr_setting is not None:
                self._learning_rate = self._follow_rate(self._lr_setting)
        self._moves_batch_end = _BATCH_END not in vars(module)  # the user's own patch must stay
        if self._moves_batch_end:
            self._open_site.callback(vars(module).pop, _BATCH_END, None)
        for stopper in trainer.early_stopping_callbacks:
            self._check_once_per_round(stopper)
        self._global_step = trainer.global_step
        # ``global_step`` misses the optimizers of ``self.optimizers(use_pl_optimizer=False)``.
        for optimizer in trainer.optimizers:
            if isinstance(optimizer, torch.optim.Optimizer):
                self._open_site.enter_context(optimizer.register_step_post_hook(self._record_step))
        # Lightning's handler only sets this flag, which it reads between batches.
        self._site._should_interrupt = lambda: trainer.received_sigterm
        with self._leaving_if_interrupted():
            self._load_next_model()
        # No hook of a callback gets the file's name, and none runs for ``save_weights_only``.
        self._open_site.enter_context(preceded(trainer, "save_checkpoint", self._record_file))
        if self._round is not None:
            self._report_late_start(self._round, trainer.global_step, "pass ckpt_path to fit")
            return
        self._limits.stop()
        if self._site._offer is not None and not self._site._offer.only_scores:
            self._warn(ALREADY_FINISHED)

    def on_train_epoch_start(self, *_: Any) -> None:
        """Count the epoch as empty, until it has a batch."""
        self._epochs_since_batch += 1

    def on_train_batch_start(self, *_: Any) -> None:
        """Record the learning rate, or prepare to hold its schedule."""
        self._epochs_since_batch = 0
        self._schedules.before_batch()
        if self._schedules.is_outgrown:
            result = "reuses earlier" if self._schedules.recorded else "may train at unsuitable"
            self._warn_once(
                f"the series has outgrown the {self._limits.planned_steps} steps for which the "
                f"learning rate schedule was planned, so this site {result} rates"
            )

    def on_train_batch_end(self, _trainer: Any, module: Any, outputs: Any, *batch: Any) -> None:
        """Count a batch that has stepped any optimizer, and end the round if that is due."""
        current = self._round
        assert current is not None
        loss = outputs.get("loss") if isinstance(outputs, dict) else None
        if isinstance(loss, torch.Tensor):
            self._loss.add(loss.mean())
        self._finish_batch_of(module, outputs, *batch)
        self._schedules.after_batch()
        has_stepped = self._pop_step()
        if has_stepped:
            self._limits.steps += 1
        self._schedules.prepare_rates()
        if not has_stepped:
            return
        self._steps_taken += 1
        with self._leaving_if_interrupted():
            if current.should_stop() or self._steps_taken == self._steps:
                self._submit_update()
                self._load_next_model()
        if self._round is None:
            self._limits.stop()
        else:
            self._limits.allow_step()

    def on_train_epoch_end(self, *_: Any) -> None:
        """Go on, if the series does."""
        if self._round is not None:
            self._limits.check_progress(self._epochs_since_batch)
            self._limits.allow_epoch()

    def on_train_end(self, *_: Any) -> None:
        """Handle a stop within a round, such as by ``max_steps`` or early stopping. Then save."""
        if self._round is not None and self._steps_taken:
            with self._leaving_if_interrupted():
                self._submit_update()
                if self._round.number == self._round.rounds:
                    self._load_next_model()
        if self._round is None:
            self._files.save_final_model()

    def _record_file(self, filepath: Any, *_: Any, **__: Any) -> None:
        is_final = self._round is None
        # With overlap, a round starts from the site's own model.
        is_untrained = not self._steps_taken and not self._site._overlaps
        self._files.record(filepath, is_global=is_final or is_untrained, is_final=is_final)

    def _check_once_per_round(self, stopper: Any) -> None:
        """Compare like with like, since each global model sets the site's own validation back."""
        check = stopper._run_early_stopping_check
        last_checked: object = object()

        def check_if_first(trainer: Any) -> None:
            nonlocal last_checked
            if last_checked is not self._round:
                last_checked = self._round
                check(trainer)

        patch = replaced(stopper, "_run_early_stopping_check", check_if_first)
        self._open_site.enter_context(patch)

    def _finish_batch_of(self, module: Any, *arguments: Any) -> None:
        """Run the module's hook now. Lightning would run it later, on the next global model."""
        if self._moves_batch_end:
            module.on_train_batch_end(*arguments)
            # This takes the place of Lightning's own call, and removes itself.
            vars(module)[_BATCH_END] = LocalFunction(lambda *_: vars(module).pop(_BATCH_END))

    def _pop_step(self) -> bool:
        """Return whether any optimizer has stepped since the last call."""
        has_stepped = self._has_stepped or self._trainer.global_step != self._global_step
        self._has_stepped = False
        self._global_step = self._trainer.global_step
        return has_stepped

    def _record_step(self, *_: Any) -> None:
        self._has_stepped = True

    @contextmanager
    def _leaving_if_interrupted(self) -> Iterator[None]:
        """Complete any upload, and then end as Lightning does after SIGTERM."""
        try:
            yield
        except Interrupted:
            self._site.close()
            raise package_of(self._trainer).utilities.exceptions.SIGTERMException from None

    def _follow_rate(self, setting: str) -> LearningRateFollower:
        schedulers = self._schedules.schedulers
        if len(schedulers) != 1:
            raise SettingsError(
                f"lr_setting needs one LambdaLR schedule, but the module has {len(schedulers)}: "
                "return one from configure_optimizers, or set the rate in on_round"
            )
        return LearningRateFollower(schedulers[0], setting, self._warn)

    def _set_learning_rate(self, current: Round) -> None:
        super()._set_learning_rate(current)
        self._schedules.start_round(self._steps_left(current.number, current.rounds))

    def _is_first_rank(self) -> bool:
        return bool(self._trainer.is_global_zero)

    def _check_step_limit(self, current: Round) -> None:
        trainer = self._trainer
        needed = trainer.global_step + self._steps_left(current.number, current.rounds)
        if not self._limits.follows_series and needed > trainer.max_steps:
            self._warn_once(
                f"the Trainer stops at step {trainer.max_steps}, before the series ends: remove "
                "max_steps, or this site will stop training early"
            )

    def _training_metrics(self) -> dict[str, float]:
        metrics = {}
        if self._loss.batches:  # with manual optimization, a step need not return its loss
            # Lightning has divided each loss by the number of accumulated batches.
            steps = self._loss.batches / self._trainer.accumulate_grad_batches
            metrics["loss"] = self._loss.mean(steps).item()
        return mean_over_ranks(self._trainer, metrics)

    def _submit_evaluation(self) -> None:
        if not self._trainer.enable_validation:
            self._warn_once(
                "the series asks for evaluations, but the Trainer does not validate: give the "
                "module a validation_step that logs its metrics, and pass a validation loader"
            )
            return
        scores, num_examples = validate(self._trainer)
        # No step has been taken yet, so only the user's own on_round can have changed the model.
        self._site.submit_evaluation(scores, num_examples, adapted=True)
