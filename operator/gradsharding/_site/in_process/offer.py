"""Describe a downloaded global model to all ranks."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from gradsharding.formats.selection import TensorPatterns

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True)
class Offer:
    """A global model, and the round that starts from it. Every field is a JSON value.

    Attributes:
        round: The number of the round.
        rounds: The number of the series' last round.
        deadline: When to finish training, as a time of rank 0's ``time.time``, or None.
        reset_state: Whether the site must discard what it has learned.
        is_final: Whether the series has finished with this model.
        model: The model's path on rank 0, or None in the first round of a series without one.
        update: The path on rank 0 to which the site saves its update.
        include: The series' ``updates.tensors.include``.
        exclude: Its ``updates.tensors.exclude``.
        buffers: The patterns of normalization statistics, or None for the default names.
        wants_evaluation: Whether the series asks for scores of the model, and the site shares them.
        settings_json: The round's settings for trainers as JSON, or None if it has none.
        restart_round: The first round after the series last went back. Only warnings may depend on
            it, since a secure round's masks do not cover it.
        needs_every_tensor: Whether the model is subtracted from an update, which must match it.
        is_evaluator: Whether the site only scores models.
        model_number: For a site that only scores, the number of the model to score, if there is one.
        has_sample: Whether only some members train in the round.
        only_scores: Whether the series has no rounds, so that every member only scores.
        config_folder: The folder on rank 0 with the model's config files, if they were downloaded.
    """

    round: int
    rounds: int
    deadline: float | None
    reset_state: bool
    is_final: bool
    model: str | None
    update: str
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    buffers: Sequence[str] | None = None
    wants_evaluation: bool = False
    settings_json: str | None = None
    restart_round: int | None = None
    needs_every_tensor: bool = False
    is_evaluator: bool = False
    model_number: int | None = None
    has_sample: bool = False
    only_scores: bool = False
    config_folder: str | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """A new copy of the round's settings for trainers."""
        return dict(json.loads(self.settings_json or "{}"))

    @property
    def selection(self) -> TensorPatterns:
        """The tensors that the series aggregates, by their names in its files."""
        return TensorPatterns(self.include, self.exclude)
