"""Compute a block in chunks whose float64 temporaries stay in the processor's cache.

Reads must be long to be cheap, but NumPy is about three times slower on arrays of that length.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from gradsharding._tools.verification.expected import Block
from gradsharding._tools.verification.reading import split_runs
from gradsharding._tools.verification.values import Decoded, Values
from gradsharding_reducer.task import DTYPES, Run

CHUNK_ELEMENTS = 1 << 16
"""A multiple of ``quantized.BLOCK``, because the values of such a block share a scale."""

Compute = Callable[[Run, Iterable[Values], Sequence[bytes]], Block]
"""Takes a block, the clients' elements, and those of the base and the previous state."""


def in_chunks(
    compute: Compute, block: Run, clients: Iterable[Values], before: Sequence[bytes]
) -> Block:
    """Return what ``compute`` returns for the whole block. All clients are held in memory."""
    bodies = list(clients)
    width = DTYPES[block.dtype]
    count = (block.end - block.start) // width
    results = []
    for chunk in split_runs([block], CHUNK_ELEMENTS):
        low = (chunk.start - block.start) // width
        high = (chunk.end - block.start) // width
        values = (_values_between(body, count, low, high) for body in bodies)
        earlier = [_bytes_between(body, count, low, high) for body in before]
        results.append(compute(chunk, values, earlier))
    return _joined(results)


def _values_between(body: Values, count: int, low: int, high: int) -> Values:
    if isinstance(body, Decoded):
        return Decoded(body.values[low:high])
    return _bytes_between(body, count, low, high)


def _bytes_between(body: bytes, count: int, low: int, high: int) -> bytes:
    """Slice ``count`` elements of any width: a state vector's need not be the model's."""
    width = len(body) // count
    return body[low * width : high * width]


def _joined(chunks: Sequence[Block]) -> Block:
    model = b"".join(chunk.model for chunk in chunks)
    vectors = zip(*(chunk.state for chunk in chunks), strict=True)
    state = [b"".join(vector) for vector in vectors]
    patches = [chunk.patch for chunk in chunks if chunk.patch is not None]
    return Block(model, state, b"".join(patches) if patches else None)
