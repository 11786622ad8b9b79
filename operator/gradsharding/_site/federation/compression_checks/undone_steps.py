"""Warn when the model of an Int1 series swings back and forth from round to round.

Int1 adds an error to each step, which is the change from one global model to the next. A site that
trains to convergence corrects that error in its next update. But the correction is encoded too, and
its error can exceed the first one, so the errors grow. The symptom is large steps in opposite
directions, which a site looks for in a sample of a few tensors.
"""

from __future__ import annotations

import base64
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gradsharding._site.federation.compression_checks.sample import sample, spread
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from gradsharding._site.model_files.spans import Tensor
    from gradsharding_reducer.elements import Doubles

_MAX_TENSORS = 8
_ROUNDS = 5
_MAX_COSINE = -0.25
"""Warn below this mean cosine between successive steps. It is 0 for unrelated steps, and -0.5 if
each step only replaces the previous error with a new one of the same size."""
_MIN_STEP_SHARE = 0.2
"""Warn only if a step's norm exceeds this share of the weights' norm. A healthy network that has
converged swings too, but in much smaller steps."""


class History(NamedTuple):
    """How the sample of a tensor has moved. All fields can be stored as JSON.

    Attributes:
        values: The latest sample, as float32 in base64.
        direction: The last step as a unit vector in the same format, or None if there was no step.
        cosines: The cosines between the last few steps and their predecessors.
        is_large: Whether the last step was large, compared with the values.
    """

    values: str
    direction: str | None = None
    cosines: Sequence[float] = ()
    is_large: bool = False


def histories(model: Mapping[str, Tensor], earlier: Mapping[str, History]) -> dict[str, History]:
    """Sample a new global model, and add its step to the ``earlier`` history of each tensor."""
    return {
        tensor.name: _extended(earlier.get(tensor.name), sample(tensor).ravel())
        for tensor in spread(model.values(), _MAX_TENSORS)
    }


def undone_steps(followed: Mapping[str, History]) -> Iterator[ModelWarning]:
    """Warn about the tensors whose large steps keep being reversed."""
    for name, history in followed.items():
        cosines = history.cosines
        if history.is_large and len(cosines) == _ROUNDS and fmean(cosines) < _MAX_COSINE:
            yield ModelWarning(
                WarningCode.STEPS_UNDONE,
                f"training keeps undoing the last round's step in tensor {quoted(name)}, so the "
                "errors of Int1 may grow instead of cancelling. Start a series with Int8 or Int4, "
                "or compare this one with an uncompressed trial",
            )


def _extended(history: History | None, values: Doubles) -> History:
    packed = _packed(values)
    if history is None or history.values == packed:
        return History(packed)
    step = values - _unpacked(history.values)
    length = np.linalg.norm(step)
    direction = step / length
    cosines = list(history.cosines)
    if history.direction is not None:
        cosines.append(float(direction @ _unpacked(history.direction)))
    is_large = bool(length > _MIN_STEP_SHARE * np.linalg.norm(values))
    return History(packed, _packed(direction), cosines[-_ROUNDS:], is_large)


def _packed(values: Doubles) -> str:
    return base64.b64encode(values.astype("<f4").tobytes()).decode()


def _unpacked(text: str) -> Doubles:
    return np.frombuffer(base64.b64decode(text), "<f4").astype(np.float64)
