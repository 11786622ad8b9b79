"""Generate two BF16 updates of any size, and their mean, at the speed of copying. No I/O.

Each site has a pool of random values, and NumPy computes the mean of the pools once. Each block of
a tensor is a window into the pool, so its expected result is the same window into that mean. No two
blocks have the same window, so a range that is read or written in the wrong place does not match.
"""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.layouts import Layout
    from numpy.typing import NDArray

WEIGHTS = {"north": 812, "south": 377}
"""Each site's number of examples, in key order."""
BLOCK_ELEMENTS = 1 << 17
_WINDOWS = 1 << 22
_SIGNIFICANT_BITS = 8


class Values:
    """The bytes of each tensor, in blocks."""

    def __init__(self, layout: Layout) -> None:
        random = np.random.default_rng(0)
        length = _WINDOWS + BLOCK_ELEMENTS
        pools = {site: _rounded(random.normal(0, 0.02, length)) for site in WEIGHTS}
        mean = np.average(list(pools.values()), axis=0, weights=list(WEIGHTS.values()))
        self._pools = {site: _bits(pool) for site, pool in pools.items()}
        self._mean = _bits(_rounded(mean))

        starts = iter(random.permutation(_WINDOWS))
        self._windows: dict[str, list[slice]] = {}
        for name, shape in layout.tensors:
            self._windows[name] = []
            for remaining in range(prod(shape), 0, -BLOCK_ELEMENTS):
                start = next(starts)
                self._windows[name].append(slice(start, start + min(remaining, BLOCK_ELEMENTS)))

    def update(self, site: str, tensor: str) -> Iterator[bytes]:
        """Yield a tensor of a site's update."""
        for window in self._windows[tensor]:
            yield self._pools[site][window].tobytes()

    def mean(self, tensor: str) -> Iterator[bytes]:
        """Yield a tensor of the expected model."""
        for window in self._windows[tensor]:
            yield self._mean[window].tobytes()


def _rounded(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Round to the nearest BF16 value, ties to even. None of these values is subnormal."""
    fractions, exponents = np.frexp(values)
    significands = np.rint(np.ldexp(fractions, _SIGNIFICANT_BITS))
    rounded: NDArray[np.float64] = np.ldexp(significands, exponents - _SIGNIFICANT_BITS)
    return rounded


def _bits(rounded: NDArray[np.float64]) -> NDArray[np.uint16]:
    """Encode as BF16, which is the upper half of F32."""
    return (rounded.astype(np.float32).view(np.uint32) >> 16).astype("<u2")
