"""Join a series with a Trainer: validate the arguments, and attach the callback.

This module imports neither transformers nor Lightning, so a program needs only the one that it uses.
"""

from __future__ import annotations

import functools
import time
from numbers import Integral
from typing import TYPE_CHECKING, Any

from gradsharding._shared.documents.site_failure import recording_usage_errors
from gradsharding._site.training.pace import OVERLAP_SHARE, validate_overlap_share
from gradsharding._site.training.setups import DEEPSPEED, FSDP1, check_optimizer
from gradsharding._site.training.site import Site
from gradsharding._site.training.trainer.driver import checked_count
from gradsharding._site.training.trainer.lightning import setups as lightning
from gradsharding._site.training.trainer.lightning.callback import callback_class
from gradsharding._site.training.trainer.lightning.patching import LocalFunction
from gradsharding.errors import SettingsError

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterable

    from transformers import Trainer

    from gradsharding._shared.documents.invitation import Invitation
    from gradsharding._shared.documents.urls import UrlSet
    from gradsharding._site.training.current_round import Round
    from gradsharding._site.transport.connection.access import Access

_MARK = "_is_federated_by_gradsharding"


def federate(
    trainer: Any,
    urls: UrlSet | Invitation | str | os.PathLike[str] | None = None,
    *,
    steps: int,
    num_examples: int | None = None,
    lr_setting: str | None = None,
    on_round: Callable[[Round], object] | None = None,
    overlap: bool = False,
    overlap_share: float = OVERLAP_SHARE,
    store: Access | None = None,
    pointer: str | None = None,
    client: str | None = None,
    state_dir: str | os.PathLike[str] | None = None,
    identity: str | os.PathLike[str] | None = None,
    roster: str | None = None,
    share_metrics: bool = False,
    allow_origins: Iterable[str] = (),
    clock: Callable[[], float] = time.time,
) -> None:
    """Make Hugging Face's ``trainer.train()`` or Lightning's ``trainer.fit()`` take part in a series.

        federate(trainer, steps=200)  # GRADSHARDING_INVITATION names the invitation
        trainer.train()  # ends with the series; the model is then the final global model

    Every rank calls it. Nothing is read or sent before that call, which opens a ``Site``, raises its
    errors, and closes it. Without ``max_steps``, the Trainer lasts as long as the series. If it
    stops sooner, the site warns and leaves. Without a training set, Hugging Face's only scores.

    Args:
        trainer: A ``transformers.Trainer``, a subclass such as TRL's or sentence-transformers', or
            a Trainer of ``lightning`` or ``pytorch_lightning``.
        urls: An invitation or URL file. This, ``overlap`` and all later arguments are ``Site``'s.
        steps: The optimizer steps of a round. Except in a secure series, a round has fewer if its
            deadline requires that.
        num_examples: The weight of this site's updates. Defaults to the number of training examples.
        lr_setting: The name of the learning rate in the series' ``trainerSettings``, such as
            ``"lr"``. In each round, its value replaces the peak rate of the Trainer's schedule.
        on_round: Called on every rank with each ``Round``, before its first step. It is the place
            to apply the other ``Round.settings``, which ``federate`` itself leaves alone.

    Raises:
        TypeError: ``trainer`` is not a Trainer, ``steps`` is not an integer, or ``lr_setting`` is
            not a string.
        ValueError: ``steps`` is not positive, ``overlap_share`` is out of range, or the trainer is
            already federated.
        SettingsError: The trainer uses DeepSpeed, FSDP1, a schedule-free optimizer, a strategy that
            spawns, or a callback that averages, prunes or tunes. Or its ``fit`` is running, its
            Lightning is incompatible, or the training set has no length and ``num_examples`` is
            not given.
        UpdateError: ``num_examples`` is invalid.
    """
    is_lightning = lightning.package_of(trainer) is not None
    with recording_usage_errors():
        if is_lightning:
            lightning.check_private_names(trainer)
            lightning.check_not_fitting(trainer)
            lightning.check_strategy(trainer)
            lightning.check_callbacks(trainer)
        else:
            _validate_trainer(trainer)
        if hasattr(trainer, _MARK):
            raise ValueError(
                "this trainer is already federated: call federate once for each trainer"
            )
        _validate_steps(steps)
        _validate_lr_setting(lr_setting)
        validate_overlap_share(overlap_share)
        if not is_lightning:
            num_examples = _count_examples(trainer, num_examples)
        elif num_examples is not None:  # otherwise ``fit`` counts them, once it has the loader
            checked_count(num_examples)

    make_site = functools.partial(
        Site,
        urls=urls,
        overlap=overlap,
        overlap_share=overlap_share,
        store=store,
        pointer=pointer,
        client=client,
        state_dir=state_dir,
        identity=identity,
        roster=roster,
        share_metrics=share_metrics,
        allow_origins=allow_origins,
        clock=clock,
    )
    method = "fit" if is_lightning else "train"
    train = getattr(trainer, method)

    # A callback alone is not enough: it has to be new for each call, and to close the site.
    @functools.wraps(train)
    def train_in_series(*args: Any, **kwargs: Any) -> Any:
        call = functools.partial(train, *args, **kwargs)
        if is_lightning:
            kind = callback_class(trainer)
            return kind(trainer, make_site, steps, num_examples, on_round, lr_setting).run(call)

        from gradsharding._site.training.trainer.callback import SeriesCallback

        ignored_keys = kwargs.get("ignore_keys_for_eval")
        callback = SeriesCallback(
            trainer, make_site, steps, num_examples, ignored_keys, on_round, lr_setting
        )
        return callback.run(call)

    setattr(trainer, method, LocalFunction(train_in_series) if is_lightning else train_in_series)
    setattr(trainer, _MARK, True)


def _count_examples(trainer: Trainer, num_examples: int | None) -> int | None:
    from gradsharding._site.training.trainer.texts import size_of

    if trainer.train_dataset is None:  # the site only scores
        return None
    if num_examples is None:
        num_examples = size_of(trainer.train_dataset)
    return checked_count(num_examples)


def _validate_steps(steps: object) -> None:
    if isinstance(steps, bool) or not isinstance(steps, Integral):
        raise TypeError(f"steps must be a whole number of optimizer steps per round, not {steps!r}")
    if int(steps) < 1:
        raise ValueError(f"steps must be at least 1, not {steps}")


def _validate_lr_setting(name: object) -> None:
    if name is not None and not isinstance(name, str):
        raise TypeError(
            f"lr_setting must be a name in the series' trainerSettings, such as 'lr', not {name!r}"
        )


def _validate_trainer(trainer: Trainer) -> None:
    if not hasattr(trainer, "callback_handler"):
        raise TypeError(
            f"federate takes a transformers.Trainer or Lightning's, not {type(trainer).__name__}: "
            "use Site for any other training loop"
        )
    # The Trainer wraps the model only in ``train``, so the model does not show these yet.
    if trainer.is_deepspeed_enabled:
        raise SettingsError(DEEPSPEED)
    if trainer.is_fsdp_enabled and trainer.accelerator.state.fsdp_plugin.fsdp_version == 1:
        raise SettingsError(FSDP1)
    if trainer.args.optim.startswith("schedule_free"):
        raise SettingsError(
            "a schedule-free optimizer is not supported, because it would move each global model "
            "toward its own copy of the weights: choose another optim in the Trainer's arguments"
        )
    check_optimizer(trainer.optimizer)
