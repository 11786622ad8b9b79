"""Describe a round to the training loop."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(frozen=True, slots=True)
class Round:
    """One round of a series. It is the same on every rank.

    Attributes:
        number: The number of the round. The first is 1.
        rounds: The number of the series' last round.
        deadline: When to finish training, as a time of rank 0's ``time.time``. None if the round
            has no deadline, or if it has not opened yet, as with overlap.
        reset_state: The site has just discarded what it learned, because the series has gone back,
            or its last secure round was not confirmed. Discard any such state that ``Site`` does
            not know, such as a second optimizer, a ``GradScaler``'s scale, or a moving average of
            the model.
        settings: The round's ``spec.trainerSettings``, which may be empty. ``Site`` applies none of
            them. If the round has not opened yet, as with overlap, they are the previous round's.
    """

    number: int
    rounds: int
    deadline: float | None
    reset_state: bool
    _should_stop: Callable[[], bool] = field(repr=False, compare=False)
    settings: dict[str, Any] = field(default_factory=dict, hash=False)

    def should_stop(self) -> bool:
        """Check whether to stop training and submit. Call it on every rank after each step.

        With overlap, this also merges the new global model into the live one when it arrives.
        After ``overlap_share`` of the round's steps, it waits for that model.

        Returns:
            True if the deadline is near, or the round no longer accepts an update. All ranks get
            the same result. In a secure series, a deadline alone never makes it true.

        Raises:
            GradsShardingError: The site has ended, as ``Site.rounds`` describes.
        """
        return self._should_stop()
