"""Reference implementation of the int1 encoding, independent of the reducer's.

A block is a little-endian F32 scale, whose lowest byte instead names a sign pattern, and 256 sign
bits. The rotation is a plain matrix product here. Its terms are small integers, so it is exact.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

_SIZE = 256


def unpack(blocks: NDArray[np.uint8]) -> tuple[NDArray[np.float32], NDArray[np.int16]]:
    """Return a column of scales, and for each the row of integers that it multiplies."""
    scales = blocks[:, :4].copy()
    scales[:, 0] = 0
    codes = (_signs(blocks[:, 4:]) @ _hadamard()) * _patterns()[blocks[:, 0]]
    return scales.view("<f4"), codes.astype(np.int16)


def encode(rows: NDArray[np.float64]) -> bytes:
    """Encode rows of 256 finite values. A row below the smallest F32 becomes zero bytes."""
    largest = np.abs(rows).max(axis=1)
    used = largest >= 2.0**-149
    largest = largest[used]
    with np.errstate(all="ignore"):
        integers = np.rint(rows[used] * (127 / largest)[:, None])
        checksums = (integers @ np.arange(1.0, 2 * _SIZE, 2)).astype(np.int64)
        patterns = (checksums + _f32_bits(largest)) * 0x9E3779B1 % 2**32 // 2**24
        rotated = (integers * _patterns()[patterns]) @ _hadamard()
        ratios = (integers**2).sum(axis=1) / np.abs(rotated).sum(axis=1)
        scales = _f32_bits(largest / 127 * ratios)
    blocks = np.zeros(len(rows), [("word", "<u4"), ("signs", "u1", (_SIZE // 8,))])
    blocks["word"][used] = (scales + 128) // 256 * 256 + patterns
    blocks["signs"][used] = np.packbits(rotated < 0, axis=1, bitorder="little")
    return blocks.tobytes()


def _f32_bits(values: NDArray[np.float64]) -> NDArray[np.int64]:
    return values.astype("<f4").view("<u4").astype(np.int64)


def _signs(packed: NDArray[np.uint8]) -> NDArray[np.float64]:
    return np.where(np.unpackbits(packed, axis=1, bitorder="little"), -1.0, 1.0)


@cache
def _hadamard() -> NDArray[np.float64]:
    indices = range(_SIZE)
    return np.array([[(-1.0) ** (i & j).bit_count() for j in indices] for i in indices])


@cache
def _patterns() -> NDArray[np.float64]:
    """Return 256 rows of signs, each from four outputs of SplitMix64."""
    stream = bytearray()
    state = 0
    for _ in range(4 * 256):
        state = (state + 0x9E3779B97F4A7C15) % 2**64
        word = (state ^ (state >> 30)) * 0xBF58476D1CE4E5B9 % 2**64
        word = (word ^ (word >> 27)) * 0x94D049BB133111EB % 2**64
        stream += (word ^ (word >> 31)).to_bytes(8, "little")
    return _signs(np.frombuffer(stream, np.uint8).reshape(256, -1))
