"""Round and encode BF16 values in NumPy, which has no such type. The product's code is not used."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

_SIGNIFICANT_BITS = 8


def rounded(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Round to the nearest BF16 value, ties to even. The values must not be subnormal."""
    fractions, exponents = np.frexp(values)
    significands = np.rint(np.ldexp(fractions, _SIGNIFICANT_BITS))
    nearest: NDArray[np.float64] = np.ldexp(significands, exponents - _SIGNIFICANT_BITS)
    return nearest


def bits(values: NDArray[np.float64]) -> NDArray[np.uint16]:
    """Encode rounded values as BF16, which is the upper half of F32."""
    return (values.astype(np.float32).view(np.uint32) >> 16).astype("<u2")
