"""Tile sizes: the number of elements that each computation processes at once."""

TILE = 64 * 1024
"""Elements per tile: 512 KiB of float64, so an accumulator tile and a product fit the L2 cache."""

SCRATCH_BYTES = TILE * 12
"""Working memory for a tile: one float64 and 32 more bits per element."""

ROWS_BYTES = 2 << 20
"""Memory for sorting a tile of all updates. More updates mean shorter tiles."""

ROW_ELEMENTS = 32 * 1024
"""The maximum elements per sorted tile, however few updates there are."""

STEP_ELEMENTS = 32 * 1024
"""Elements per tile of a server step, which holds mean, base and each state vector as float64."""

MEASURED_ELEMENTS = 4096
"""Elements per tile of a measurement.

These tiles are aligned to the start of a run, and the blocks and parts of a measurement pass end on
their boundaries, so measurements do not depend on the sharding.
"""

MEASURED_BYTES = 8 * MEASURED_ELEMENTS
"""The size of a measured tile of the widest dtype, and thus the minimum range size."""

LEVELS = 64
"""Partial sums kept per pair and measured tile, before they are summed for all pairs at once."""

WINDOW_BYTES = 2 << 20
"""Memory for widening the sorted tile of all updates. More updates mean shorter tiles."""

NOISE_ELEMENTS = 32 * 1024
"""Elements per noise tile. With fewer, numpy's call overhead exceeds the arithmetic."""

NOISE_BYTES = 3 << 20
"""The peak memory for generating a block's noise."""

UNMASKING_BYTES = 14 << 20
"""Memory for removing masks: 8 MiB for importing ``cryptography``, tiles, a huge page's rest, and
2 MiB by which the peak varies between runs."""

STREAM_BYTES = 2 << 10
"""Memory for the cipher of one mask."""

QUANTIZING_ROWS = 4
"""The float64 rows of a step's tile that account for the allocations of numpy's quantizer."""

CALL_BYTES = 1 << 20
"""The most bytes of deltas in one call of a user's function, whose temporaries should stay cached.

A change of the resulting widths can change the last bits of such a function's results.
"""


def call_elements(sources: int) -> int:
    """Return the columns in each call of a user's function. A power of two splits no patch block."""
    fitting = CALL_BYTES // (8 * sources)
    return min(STEP_ELEMENTS, 1 << (fitting.bit_length() - 1))


def step_bytes(vectors: int, patches: bool = False, gathers: bool = False) -> int:
    """Return the memory of a step whose optimizer has this many state vectors.

    It has a row each for the base, for intermediate values and for every vector. A patch adds the
    residual and the quantizer's rows, and a gathering method adds a row for its aggregate.
    """
    return (2 + vectors + patches * (1 + QUANTIZING_ROWS) + gathers) * 8 * STEP_ELEMENTS
