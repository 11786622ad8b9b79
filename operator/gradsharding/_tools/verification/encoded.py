"""Read blocks of an update that stores its tensors in other dtypes or encodings than the output.

Offsets come from the update's own header, tensor by tensor, and not from the planner's span tables.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gradsharding._tools.verification import quantized
from gradsharding._tools.verification.reference import widen
from gradsharding._tools.verification.values import Decoded, Values
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from numpy.typing import NDArray

    from gradsharding._coordinator.planning.inputs.layout import TensorLayout
    from gradsharding.formats import UpdateHeader
    from gradsharding_reducer.task import Run


class _Piece(NamedTuple):
    """``length`` elements of one tensor, after the first ``skip`` in bytes ``[start, end)``."""

    encoding: str
    start: int
    end: int
    skip: int
    length: int

    @property
    def own_bytes(self) -> int:
        """Its size without a block that starts in an earlier piece, so that none counts twice."""
        return self.end - self.start - (quantized.block_bytes(self.encoding) if self.skip else 0)

    def decode(self, data: bytes) -> NDArray[np.float64]:
        """Return the elements, given the piece's bytes."""
        if self.encoding in quantized.BITS:
            return quantized.decode(self.encoding, data)[self.skip : self.skip + self.length]
        return widen(self.encoding, data)


class EncodedUpdate:
    """An update whose logical ``header`` fits ``layout``. ``read`` takes offsets in its data."""

    def __init__(
        self, layout: TensorLayout, header: UpdateHeader, read: Callable[[int, int], bytes]
    ) -> None:
        self._tensors = [tensor for tensor in layout.combined if tensor.start < tensor.end]
        self._stored = {
            tensor.name: (header.encodings.get(tensor.name, tensor.dtype), tensor.start)
            for tensor in header.tensors
        }
        self._read = read

    def size(self, runs: Sequence[Run]) -> int:
        """Return the stored bytes of these runs."""
        return sum(piece.own_bytes for run in runs for piece in self._pieces(run))

    def read(self, block: Run) -> Values:
        """Return a block's bytes if it is stored in the output's dtype, and otherwise its values."""
        pieces = list(self._pieces(block))
        bodies = self._bodies(pieces)
        if all(piece.encoding == block.dtype for piece in pieces):
            return b"".join(bodies)
        values = [piece.decode(body) for piece, body in zip(pieces, bodies, strict=True)]
        return Decoded(np.concatenate(values), sum(piece.own_bytes for piece in pieces))

    def _pieces(self, block: Run) -> Iterator[_Piece]:
        width = DTYPES[block.dtype]
        first = bisect_right(self._tensors, block.start, key=attrgetter("end"))
        for number in range(first, len(self._tensors)):
            tensor = self._tensors[number]
            if tensor.start >= block.end:
                return
            low = (max(block.start, tensor.start) - tensor.start) // width
            high = (min(block.end, tensor.end) - tensor.start) // width
            encoding, at = self._stored[tensor.name]
            if encoding in quantized.BITS:
                skip = low % quantized.BLOCK
                start, end = (
                    quantized.encoded_bytes(encoding, element) for element in (low - skip, high)
                )
            else:
                skip = 0
                start = low * DTYPES[encoding]
                end = high * DTYPES[encoding]
            yield _Piece(encoding, at + start, at + end, skip, high - low)

    def _bodies(self, pieces: Sequence[_Piece]) -> Iterator[bytes]:
        """Yield each piece's bytes, with one request for pieces that are adjacent in the file."""
        groups: list[list[_Piece]] = []
        for piece in pieces:
            if groups and groups[-1][-1].end == piece.start:
                groups[-1].append(piece)
            else:
                groups.append([piece])
        for group in groups:
            start = group[0].start
            data = self._read(start, group[-1].end)
            yield from (data[piece.start - start : piece.end - start] for piece in group)
