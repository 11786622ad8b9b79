"""Choose the model that an evaluator scores next.

Models are taken oldest first, because the runner stops waiting for a member's scores of a model
once it has those of a later one. Each is described by a pointer, like the model of a round.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from gradsharding.api.pointer import Model, SeriesState
from gradsharding.documents.evaluation import evaluation_prefix

if TYPE_CHECKING:
    from gradsharding.api.pointer import Pointer
    from gradsharding.client.series.access.base import SeriesAccess
    from gradsharding.documents.invitation import UnscoredModel


class ScoringQueue:
    """Remembers the models that a site has taken, since the runner learns of its scores later."""

    def __init__(self, access: SeriesAccess) -> None:
        self._access = access
        self._taken: set[tuple[str, str]] = set()

    def next_model(self, pointer: Pointer) -> Pointer | None:
        """Describe the oldest model that is not taken, or else the end of the series, if any."""
        # The rules of a round do not bind an evaluator, which would see them only if it is quick.
        pointer = replace(pointer, deadline=None, validation=None)
        model = pointer.model
        if model is not None and pointer.evaluation and pointer.state is not SeriesState.FAILED:
            for earlier in self._access.backlog():
                if (earlier.key, earlier.etag) not in self._taken:
                    return self._describe(earlier, pointer, model.bucket)
            if (model.key, model.etag) not in self._taken:
                return pointer
        return pointer if pointer.has_ended else None

    def take(self, model: Model) -> None:
        """Stop offering a model, whether or not its scores follow."""
        self._taken.add((model.key, model.etag))

    def _describe(self, earlier: UnscoredModel, pointer: Pointer, bucket: str) -> Pointer:
        return replace(
            pointer,
            state=SeriesState.AGGREGATING,
            round=earlier.round,
            model=Model(bucket, earlier.key, earlier.etag, earlier.bytes),
            config=earlier.config,
            evaluation=evaluation_prefix(self._access.pointer_key, earlier.round - 1),
        )
