"""Reference implementation of adding a step to the base, with and without a patch.

The step is the optimizer's, or else the unrounded aggregate of the deltas. All arithmetic is float64.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gradsharding.verification import quantized
from gradsharding.verification.reference import narrow, widen

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Doubles = NDArray[np.float64]


class Patched(NamedTuple):
    """One block of each output of a round with a patch."""

    model: bytes
    residual: bytes
    patch: bytes


def change_of(base: Doubles, aggregate: Doubles) -> Doubles:
    """Return the aggregate, with zeros where it or the base is infinite."""
    return np.where(np.isinf(aggregate) | np.isinf(base), 0.0, aggregate)


def added(dtype: str, base: Doubles, aggregate: Doubles) -> bytes:
    """Round base plus aggregate once. An infinity that all updates share overrides the base."""
    with np.errstate(all="ignore"):
        return narrow(dtype, np.where(np.isinf(aggregate), aggregate, base + aggregate))


def patched(
    dtype: str,
    encoding: str | None,
    base: Doubles,
    aggregate: Doubles,
    step: Doubles,
    residual: Doubles,
) -> Patched:
    """Add a step and the previous residual to the base, quantizing them if there is an encoding.

    A quantized model is computed from the patch's bytes, as a client computes it. So if both outputs
    match this reference, base plus patch is the model. An infinite base always stays.
    """
    with np.errstate(all="ignore"):
        is_infinite = np.isinf(aggregate) | np.isinf(base)
        wanted = np.where(is_infinite, 0.0, step + residual)
        if encoding is None:
            sent = np.where(np.isinf(base), base, aggregate)
            model = patch = narrow(dtype, np.where(is_infinite, sent, base + wanted))
        else:
            patch = quantized.encode(encoding, wanted)
            model = narrow(dtype, base + quantized.decode(encoding, patch)[: len(base)])
        left = np.where(is_infinite, 0.0, wanted - (widen(dtype, model) - base))
        return Patched(model, narrow("F32", left), patch)
