"""Choose the model that an evaluator scores next.

Models are taken oldest first, because the runner stops waiting for a member's scores of a model
once it has those of a later one. An evaluator that is slower than the rounds would then be late for
every model, so it skips those that it cannot finish in time. Each model is described by a pointer,
like the model of a round.
"""

from __future__ import annotations

import time
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from gradsharding._shared.documents.evaluation import evaluation_prefix
from gradsharding.api.pointer import Model, SeriesState

if TYPE_CHECKING:
    from gradsharding._shared.documents.invitation import UnscoredModel
    from gradsharding._site.federation.access.base import SeriesAccess
    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding.api.pointer import Pointer

_TIME_FACTOR = 2.5
"""An earlier model must leave time for itself and for the newest, which may be the final one."""

_SKIPPING = (
    "this evaluator skips the models that it cannot score within spec.evaluation.deadlineSeconds: "
    "score fewer examples, or ask for a later deadline"
)


class ScoringQueue:
    """Remembers the models that a site has taken, since the runner learns of its scores later."""

    def __init__(self, access: SeriesAccess, last_wait: LastWait) -> None:
        self._access = access
        self._last_wait = last_wait
        self._taken: set[tuple[str, str]] = set()
        self._asked_at = time.monotonic()
        self._is_scoring = False
        self._seconds_per_model = 0.0
        """The time that the site took for its last model, including the download."""
        self._due: float | None = None
        """The deadline for that model's scores, by the store's clock."""

    def next_model(self, pointer: Pointer) -> Pointer | None:
        """Describe the oldest model that is worth taking, or else the end of the series, if any."""
        now = time.monotonic()
        if self._is_scoring:
            self._seconds_per_model = now - self._asked_at
            self._is_scoring = False
        self._asked_at = now
        # The rules of a round do not bind an evaluator, which would see them only if it is quick.
        pointer = replace(pointer, deadline=None, validation=None)
        model = pointer.model
        if model is not None and pointer.evaluation and pointer.state is not SeriesState.FAILED:
            if earlier := self._next_earlier():
                return self._describe(earlier, pointer, model.bucket)
            if (model.key, model.etag) not in self._taken:
                return pointer
        return pointer if pointer.has_ended else None

    def take(self, model: Model) -> None:
        """Stop offering a downloaded model, whether or not its scores follow."""
        self.skip(model)
        self._is_scoring = True
        self._due = self._access.scores_due(model.key)

    def skip(self, model: Model | UnscoredModel) -> None:
        """Stop offering a model that will not be scored."""
        self._taken.add((model.key, model.etag))

    def seconds_late(self, pointer: Pointer) -> float:
        """Return how long ago the scores of the taken model were due. Negative until they are."""
        is_taken = self._is_scoring and self._access.is_evaluator(pointer)  # roles can change
        if not is_taken or pointer.model is None or pointer.only_scores:
            return -inf
        # The deadline may have been extended since the download.
        due = self._access.scores_due(pointer.model.key) or self._due
        if due is not None:
            return self._access.estimate.seconds_past(due)
        # Without the runner's word, all that is known is that its wait began before the download.
        return time.monotonic() - self._asked_at - (pointer.evaluation_seconds or inf)

    def _next_earlier(self) -> UnscoredModel | None:
        for earlier in self._access.backlog():
            if (earlier.key, earlier.etag) in self._taken:
                continue
            due = self._access.scores_due(earlier.key)
            seconds_left = -self._access.estimate.seconds_past(due)
            if seconds_left > _TIME_FACTOR * self._seconds_per_model:
                return earlier
            self.skip(earlier)
            self._last_wait.warn_once(_SKIPPING)
        return None

    def _describe(self, earlier: UnscoredModel, pointer: Pointer, bucket: str) -> Pointer:
        return replace(
            pointer,
            state=SeriesState.AGGREGATING,
            round=earlier.round,
            model=Model(bucket, earlier.key, earlier.etag, earlier.bytes),
            config=earlier.config,
            evaluation=evaluation_prefix(self._access.pointer_key, earlier.round - 1),
        )
