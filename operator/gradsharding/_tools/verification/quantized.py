"""Reference implementation of the quantized encodings, independent of the reducer's.

A block holds 256 values: a little-endian F32 scale, then the codes in two's complement. In int4,
the first of two codes is in the low half of their byte. A value is its code times the scale.
``signs.py`` derives the codes of int1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from gradsharding._tools.verification import signs

if TYPE_CHECKING:
    from numpy.typing import NDArray

BLOCK = 256
SCALE_BYTES = 4
BITS = {"int8": 8, "int4": 4, "int1": 1}
"""Bits per value, by encoding."""


def block_bytes(encoding: str) -> int:
    """Return the size of one block."""
    return SCALE_BYTES + BLOCK * BITS[encoding] // 8


def encoded_bytes(encoding: str, elements: int) -> int:
    """Return the size of the blocks that hold this many values."""
    return -(-elements // BLOCK) * block_bytes(encoding)


def unpack(encoding: str, data: bytes) -> tuple[NDArray[np.float32], NDArray[np.int16]]:
    """Return a column of scales, and a row of codes for each."""
    blocks = np.frombuffer(data, np.uint8).reshape(-1, block_bytes(encoding))
    if encoding == "int1":
        return signs.unpack(blocks)
    scales = np.ascontiguousarray(blocks[:, :SCALE_BYTES]).view("<f4")
    codes = blocks[:, SCALE_BYTES:].astype(np.int16)
    if encoding == "int4":
        codes = np.stack([codes & 15, codes >> 4], axis=2).reshape(-1, BLOCK)
    sign = 1 << (BITS[encoding] - 1)
    return scales, (codes ^ sign) - sign


def decode(encoding: str, data: bytes) -> NDArray[np.float64]:
    """Return the exact values of whole blocks, including the padding."""
    scales, codes = unpack(encoding, data)
    with np.errstate(invalid="ignore"):
        return (codes.astype(np.float64) * scales.astype(np.float64)).ravel()


def encode(encoding: str, values: NDArray[np.float64]) -> bytes:
    """Quantize finite values, padding the last block with zeros.

    In int8 and int4, the scale is the largest magnitude divided by the largest code, rounded to
    F32. Each code is the nearest one, ties to even, and all are zero if the scale is.
    """
    rows = np.pad(values, (0, -len(values) % BLOCK)).reshape(-1, BLOCK)
    if encoding == "int1":
        return signs.encode(rows)
    largest = (1 << (BITS[encoding] - 1)) - 1
    with np.errstate(all="ignore"):
        scales = (np.abs(rows).max(axis=1, keepdims=True) / largest).astype("<f4")
        nearest = np.clip(np.rint(rows / scales.astype(np.float64)), -largest, largest)
        codes = np.where(scales == 0, 0.0, nearest).astype(np.int16) % (1 << BITS[encoding])
    if encoding == "int4":
        codes = codes[:, 0::2] + 16 * codes[:, 1::2]
    return np.concatenate([scales.view(np.uint8), codes.astype(np.uint8)], axis=1).tobytes()
