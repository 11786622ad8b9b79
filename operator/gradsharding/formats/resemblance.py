"""Guess from a few values whether a file holds weights or deltas. Rounds, sites and tools agree."""

import math
from collections.abc import Sequence

from gradsharding_reducer.task import DELTAS, WEIGHTS

MIN_ELEMENTS = 256
"""Smaller tensors are often statistics or coefficients, whose sizes may differ by any factor."""

_MIN_COSINE = 0.2


def resemblance(pairs: Sequence[tuple[Sequence[float], Sequence[float]]]) -> str | None:
    """Return ``Deltas`` for values far closer to zero than to the model, ``Weights`` if near it.

    Each pair has some values of one tensor, and then the model's values at the same positions.
    """
    size = math.hypot(*(math.hypot(*own) for own, _ in pairs))
    model = math.hypot(*(math.hypot(*start) for _, start in pairs))
    distance = math.hypot(*(math.dist(own, start) for own, start in pairs))
    # Weight decay can shrink one large tensor, such as an embedding, while the others grow.
    if 4 * size < distance and not any(_has_grown(own, start) for own, start in pairs):
        return DELTAS
    return WEIGHTS if 2 * distance < model else None


def _has_grown(own: Sequence[float], start: Sequence[float]) -> bool:
    """The delta of a small new head is larger than the head too, but does not point along it."""
    size = math.hypot(*own)
    model = math.hypot(*start)
    return size > model and math.sumprod(own, start) > _MIN_COSINE * size * model
