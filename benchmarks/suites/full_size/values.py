"""Generate two BF16 updates of any size, and their mean, at the speed of copying. No I/O.

Each site has a pool of random values, and NumPy computes the mean of the pools once. Each block of
a tensor is a window into the pool, so its expected result is the same window into that mean. No two
blocks have the same window, so a range that is read or written in the wrong place does not match.
"""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

import numpy as np
from harness import bf16

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.layouts import Layout

WEIGHTS = {"north": 812, "south": 377}
"""Each site's number of examples, in key order."""
BLOCK_ELEMENTS = 1 << 17
_WINDOWS = 1 << 22


class Values:
    """The bytes of each tensor, in blocks."""

    def __init__(self, layout: Layout) -> None:
        random = np.random.default_rng(0)
        length = _WINDOWS + BLOCK_ELEMENTS
        pools = {site: bf16.rounded(random.normal(0, 0.02, length)) for site in WEIGHTS}
        mean = np.average(list(pools.values()), axis=0, weights=list(WEIGHTS.values()))
        self._pools = {site: bf16.bits(pool) for site, pool in pools.items()}
        self._mean = bf16.bits(bf16.rounded(mean))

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
