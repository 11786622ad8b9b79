"""The encodings of floating-point tensors, and the offsets that follow from them. No numpy.

A quantized tensor is a sequence of blocks: a little-endian F32 scale, then the codes of ``BLOCK``
values. The last block is padded. A file's *stored* offsets count the aggregated tensors in canonical
order, each in its encoding, without gaps. Spans map canonical offsets to them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from types import MappingProxyType
from typing import NamedTuple

from gradsharding_reducer.dtypes import WIDTHS

BLOCK = 256
"""The number of values that share a scale."""

SCALE_BYTES = 4

INT8 = "int8"
INT4 = "int4"
INT1 = "int1"

FLOATS = ("F16", "BF16", "F32", "F64")
"""The dtypes that can stand for each other, from the narrowest range to the widest."""

DELTA_WORD = "U32"
"""The encoding of the deltas of floats in a masked update."""

ABSOLUTE_WORD = "U64"
"""The encoding of statistics and integers in a masked update."""


class Quantization(NamedTuple):
    """The properties of a quantized encoding.

    Attributes:
        block_bytes: The size of a block, including its scale.
        max_code: The largest magnitude of the codes that writers use.
        keeps_residual: Whether a writer adds its rounding error to the next round's values.
            Otherwise the errors cancel over the sites and rounds.
        preserves_norms: Whether the decoded values have nearly the original norms and distances,
            as clipping and the methods that compare updates require.
        needs_long_parts: Whether the smallest part of a patch that S3 accepts covers so much of
            the model that a function may need more than the default memory.
    """

    block_bytes: int
    max_code: int
    keeps_residual: bool = True
    preserves_norms: bool = True
    needs_long_parts: bool = False


QUANTIZATIONS: Mapping[str, Quantization] = MappingProxyType(
    {
        INT8: Quantization(SCALE_BYTES + BLOCK, 127),
        INT4: Quantization(SCALE_BYTES + BLOCK // 2, 7),
        INT1: Quantization(
            SCALE_BYTES + BLOCK // 8,
            1,
            keeps_residual=False,
            preserves_norms=False,
            needs_long_parts=True,
        ),
    }
)

_START = attrgetter("start")
_END = attrgetter("end")


def stored_bytes(encoding: str, elements: int) -> int:
    """Return the size of ``elements`` values in an encoding, which is a dtype or a quantization."""
    if encoding in QUANTIZATIONS:
        return -(-elements // BLOCK) * QUANTIZATIONS[encoding].block_bytes
    return elements * WIDTHS[encoding]


class Span(NamedTuple):
    """A canonical byte range whose elements are stored in one encoding.

    Attributes:
        dtype: The output's dtype.
        start: The canonical offset of the first element, which starts a block if it is quantized.
        end: The canonical offset after the last element.
        encoding: ``dtype`` for verbatim bytes, another of ``FLOATS``, a key of ``QUANTIZATIONS``,
            or the word of a masked update.
        stored: The stored offset of the first element or block.
    """

    dtype: str
    start: int
    end: int
    encoding: str
    stored: int

    @property
    def elements(self) -> int:
        """The number of values."""
        return (self.end - self.start) // WIDTHS[self.dtype]

    @property
    def stored_end(self) -> int:
        """The stored offset after the last element or block."""
        return self.stored + stored_bytes(self.encoding, self.elements)

    def stored_range(self, start: int, end: int) -> tuple[int, int]:
        """Return the stored bytes, in whole blocks, that hold its part of ``[start, end)``."""
        width = WIDTHS[self.dtype]
        first = (max(start, self.start) - self.start) // width
        last = (min(end, self.end) - self.start) // width
        if self.encoding in QUANTIZATIONS:
            first -= first % BLOCK
        return (
            self.stored + stored_bytes(self.encoding, first),
            self.stored + stored_bytes(self.encoding, last),
        )


def spans_of(tensors: Iterable[tuple[str, int, int, str]]) -> tuple[Span, ...]:
    """Lay out ``(dtype, start, end, encoding)`` of the aggregated tensors, in canonical order.

    Adjacent tensors share a span unless padding lies between them. Empty tensors have none.
    """
    spans: list[Span] = []
    for dtype, start, end, encoding in tensors:
        if start == end:
            continue
        last = spans[-1] if spans else None
        if (
            last is not None
            and (last.dtype, last.end, last.encoding) == (dtype, start, encoding)
            and (encoding not in QUANTIZATIONS or last.elements % BLOCK == 0)
        ):
            spans[-1] = last._replace(end=end)
        else:
            spans.append(Span(dtype, start, end, encoding, last.stored_end if last else 0))
    return tuple(spans)


class StoredIndex:
    """Maps canonical byte ranges to stored ones."""

    def __init__(self, spans: Sequence[Span]) -> None:
        self._spans = spans

    def overlapping(self, start: int, end: int) -> Sequence[Span]:
        """Return the spans that overlap the canonical range ``[start, end)``, unclipped."""
        spans = self._spans
        return spans[bisect_right(spans, start, key=_END) : bisect_left(spans, end, key=_START)]

    def range(self, start: int, end: int) -> tuple[int, int]:
        """Return the stored bytes that hold canonical ``[start, end)``; none if no span does."""
        spans = self._spans
        first = bisect_right(spans, start, key=_END)
        after = bisect_left(spans, end, key=_START)
        if first < after:
            low, _ = spans[first].stored_range(start, end)
            return low, spans[after - 1].stored_range(start, end)[1]
        if first < len(spans):
            at = spans[first].stored
        elif spans:
            at = spans[-1].stored_end
        else:
            at = 0
        return at, at


class Window(NamedTuple):
    """The stored bytes that hold one block, for all updates that share a span table.

    Attributes:
        table: The updates' span table.
        block_start: The block's canonical offset.
        start: The stored offset of the first byte.
        end: The stored offset after the last byte.
    """

    table: StoredIndex
    block_start: int
    start: int
    end: int


class Section(NamedTuple):
    """Consecutive elements in one encoding.

    Attributes:
        encoding: A dtype or a quantization.
        at: The index of the first element among the values that contain the section.
        elements: The number of elements.
        offset: The position in the row's bytes of the first element, or of its quantization block.
        skipped: The codes of that quantization block that precede the first element.
        limit: The smallest magnitude that overflows the output, or infinity if none is possible.
    """

    encoding: str
    at: int
    elements: int
    offset: int
    skipped: int
    limit: float
