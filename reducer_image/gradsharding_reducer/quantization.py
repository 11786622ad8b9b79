"""Quantize and decode blocks of values, bit for bit. ``encoding.py`` has the block layout.

``scale = fl32(max|x| / max_code)`` and ``code = clip(rint(x / scale))``, both computed in float64.
Codes are two's complement, and int4 stores the earlier code of a pair in the low nibble. A value is
``code * scale``, which is exact in float64. The temporaries are as large as the input, so callers
pass tiles. int1 has its own arithmetic, in ``signs.py``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gradsharding_reducer import signs
from gradsharding_reducer.encoding import (
    BLOCK,
    INT1,
    INT8,
    QUANTIZATIONS,
    SCALE_BYTES,
    stored_bytes,
)

if TYPE_CHECKING:
    from gradsharding_reducer.elements import Bytes, Doubles


def quantize(encoding: str, values: Doubles) -> Bytes:
    """Return the blocks of a flat array, with the last one padded.

    A block whose values or scale are not finite gets a non-finite scale.
    """
    block_bytes = QUANTIZATIONS[encoding].block_bytes
    max_code = QUANTIZATIONS[encoding].max_code
    if len(values) % BLOCK:
        values = np.concatenate([values, np.zeros(-len(values) % BLOCK)])
    rows = values.reshape(-1, BLOCK)
    if encoding == INT1:
        return signs.encode(rows)
    with np.errstate(all="ignore"):
        scales = (np.abs(rows).max(axis=1, keepdims=True) / max_code).astype("<f4")
        scaled = rows / scales.astype(np.float64)
    scaled[((scales == 0) | ~np.isfinite(scales))[:, 0]] = 0.0
    np.clip(np.rint(scaled, out=scaled), -max_code, max_code, out=scaled)
    codes = scaled.astype(np.int8).view(np.uint8)
    blocks = np.empty((len(rows), block_bytes), np.uint8)
    blocks[:, :SCALE_BYTES] = scales.view(np.uint8)
    if encoding == INT8:
        blocks[:, SCALE_BYTES:] = codes
    else:
        blocks[:, SCALE_BYTES:] = (codes[:, ::2] & 0x0F) | (codes[:, 1::2] << 4)
    return blocks.reshape(-1)


def dequantize(encoding: str, data: Bytes) -> Doubles:
    """Return the values of whole blocks, padding included.

    No value of a block with a non-finite scale is finite.
    """
    blocks = data.reshape(-1, QUANTIZATIONS[encoding].block_bytes)
    if encoding == INT1:
        return signs.decode(blocks)
    packed = blocks[:, SCALE_BYTES:].view(np.int8)
    values = np.empty((len(blocks), BLOCK))
    if encoding == INT8:
        values[:] = packed
    else:
        values[:, ::2] = (packed << 4) >> 4
        values[:, 1::2] = packed >> 4
    with np.errstate(all="ignore"):
        values *= blocks[:, :SCALE_BYTES].copy().view("<f4").astype(np.float64)
    return values.reshape(-1)


class Quantized(NamedTuple):
    """Canonical bytes ``[start, end)`` of a block, and the bytes of the patch that encode them."""

    start: int
    end: int
    encoding: str
    blocks: Bytes

    def blocks_of(self, first: int, count: int) -> Bytes:
        """Return the blocks of ``count`` elements from ``first`` on, which must start a block."""
        at = stored_bytes(self.encoding, first)
        return self.blocks[at : at + stored_bytes(self.encoding, count)]
