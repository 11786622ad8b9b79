"""Convert stored floats to float64 and back, a tile at a time, with the reducer's rounding."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from gradsharding.errors import UpdateError
from gradsharding_reducer import elements
from gradsharding_reducer.kernels import client
from gradsharding_reducer.quantization import dequantize, quantize
from gradsharding_reducer.task import QUANTIZATIONS, stored_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from gradsharding_reducer.elements import Doubles

TILE = 32 * 1024
"""Elements per step: whole quantization blocks, and enough to hide the overhead of numpy's calls."""


def tiles(chunks: Iterable[memoryview], encoding: str, count: int) -> Iterator[Doubles]:
    """Decode ``count`` values exactly, ``TILE`` at a time, into arrays that the caller may modify.

    Args:
        chunks: The stored bytes, split anywhere.
        encoding: A dtype or a quantization.
        count: The number of values, without padding.
    """
    for data in stored_tiles(chunks, encoding):
        yield decoded(data, encoding)[:count]
        count -= TILE


def kernels() -> client.ClientKernels | None:
    """Return any native kernels. Raises UpdateError if ``GRADSHARDING_KERNELS`` is invalid."""
    try:
        return client.load()
    except ValueError as error:
        raise UpdateError(str(error)) from None


def decoded(data: memoryview, encoding: str) -> Doubles:
    """Return the exact values, padding included."""
    if encoding in QUANTIZATIONS:
        return dequantize(encoding, np.frombuffer(data, np.uint8))
    stored = np.frombuffer(data, elements.of(encoding).numpy)
    if encoding == "BF16":  # the upper half of a float32
        stored = np.left_shift(stored, 16, dtype=np.uint32).view(np.float32)
    with np.errstate(invalid="ignore"):
        return stored.astype(np.float64)


def encoded(values: Doubles, encoding: str) -> memoryview:
    """Quantize at most one tile, or round it once to a floating-point dtype."""
    if encoding in QUANTIZATIONS:
        return quantize(encoding, values).data
    kind = elements.of(encoding)
    with np.errstate(all="ignore"):
        if kind.width > 2:
            return values.astype(kind.numpy).view(np.uint8).data
        stored = np.empty(len(values), kind.numpy)
        kind.narrow(values, stored, elements.Scratch())
    return stored.view(np.uint8).data


def rounded(values: Doubles, dtype: str) -> Doubles:
    """Return the values that a tensor of this dtype holds once it has loaded these."""
    return decoded(encoded(values, dtype), dtype)


def stored_tiles(
    chunks: Iterable[memoryview], encoding: str, count: int = TILE
) -> Iterator[memoryview]:
    """Yield ``count`` elements at a time and then the rest, copying only across chunk borders."""
    size = stored_bytes(encoding, count)
    carried = b""
    for chunk in chunks:
        start = min(len(chunk), -len(carried) % size)
        carried += chunk[:start]
        if len(carried) == size:
            yield memoryview(carried)
            carried = b""
        end = len(chunk) - (len(chunk) - start) % size
        for at in range(start, end, size):
            yield chunk[at : at + size]
        carried += chunk[end:]
    if carried:
        yield memoryview(carried)
