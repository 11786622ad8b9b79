"""Decode the bytes of an update to float64: the one seam between reading a range and folding it.

A fold receives a ``Row`` per update and block, and calls ``values_of`` for each segment. Bytes in the
output's dtype come back as a plain array. All others are decoded on demand, tile by tile, so that
an encoded update needs no buffer besides its slot.

Decoding is exact. It reports two kinds of bad values, a non-finite scale and a finite value that
rounds to infinity in the output's dtype, and puts NaN in their place, which blames no other update.
An update's own NaN and infinities pass through, and the fold classifies them as those of F64 data.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding_reducer import elements
from gradsharding_reducer.dtypes import OVERFLOW_LIMITS
from gradsharding_reducer.encoding import BLOCK, FLOATS, QUANTIZATIONS, Section, stored_bytes
from gradsharding_reducer.findings import BadKind
from gradsharding_reducer.kernels import decode as decode_kernels
from gradsharding_reducer.quantization import dequantize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from numpy.typing import NDArray

    from gradsharding_reducer.elements import Bytes, Doubles, Elements, Flags, Scratch
    from gradsharding_reducer.encoding import Window
    from gradsharding_reducer.findings import Findings

    type Row = "Bytes | EncodedRow"
    """One update's bytes of a block."""
    type Values = "NDArray[Any] | EncodedValues"
    """Consecutive elements of one update, all of one output dtype."""

_NUMPY_ELEMENTS = 32 * BLOCK
"""The elements that numpy decodes at once, which keeps its temporaries below 100 KiB."""


@dataclass(frozen=True, slots=True)
class EncodedRow:
    """The stored bytes ``data`` of update number ``source``, which hold one block."""

    source: int
    data: Bytes
    window: Window


class EncodedValues:
    """The ``count`` elements of a row from canonical byte ``start`` on, not yet decoded."""

    __slots__ = ("_count", "_kind", "_row", "_start")

    def __init__(self, row: EncodedRow, kind: Elements, start: int, count: int) -> None:
        self._row = row
        self._kind = kind
        self._start = start
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, where: slice) -> EncodedValues:
        first, end, _ = where.indices(self._count)
        start = self._start + first * self._kind.width
        return EncodedValues(self._row, self._kind, start, max(0, end - first))

    def sections(self) -> Iterator[Section]:
        """Split the elements wherever the encoding changes or a quantization block is padded."""
        window = self._row.window
        width = self._kind.width
        start = self._start
        end = self._start + self._count * width
        for span in window.table.overlapping(start, end) if self._count else ():
            encoding = span.encoding
            first = max(start, span.start)
            element = (first - span.start) // width
            skipped = element % BLOCK if encoding in QUANTIZATIONS else 0
            is_safe = encoding in FLOATS and FLOATS.index(encoding) <= FLOATS.index(span.dtype)
            yield Section(
                encoding,
                (first - start) // width,
                (min(end, span.end) - first) // width,
                span.stored + stored_bytes(encoding, element - skipped) - window.start,
                skipped,
                np.inf if is_safe else OVERFLOW_LIMITS[span.dtype],
            )

    def decode(self, out: Doubles, scratch: Scratch, findings: Findings) -> None:
        """Decode at most a tile into ``out``, which may be ``scratch.wide``."""
        native = decode_kernels.load()
        data = self._row.data
        for section in self.sections():
            target = out[section.at : section.at + section.elements]
            done = 0 if native is None else native.decode(data, section, target)
            for first in range(done, len(target), _NUMPY_ELEMENTS):
                chunk = target[first : first + _NUMPY_ELEMENTS]
                with np.errstate(all="ignore"):
                    self._decode(section, first, chunk, scratch, findings)

    def _decode(
        self, section: Section, first: int, out: Doubles, scratch: Scratch, findings: Findings
    ) -> None:
        """Decode a section from its element ``first`` on with numpy, and classify the values."""
        encoding = section.encoding
        data = self._row.data[section.offset :]
        if encoding in QUANTIZATIONS:
            code = section.skipped + first
            skipped = code % BLOCK
            start, end = (
                stored_bytes(encoding, element) for element in (code - skipped, code + len(out))
            )
            out[:] = dequantize(encoding, data[start:end])[skipped : skipped + len(out)]
        else:
            kind = elements.of(encoding)
            values = data[first * kind.width : (first + len(out)) * kind.width]
            kind.widen(values.view(kind.numpy), out, scratch)
            if section.limit == np.inf:
                return
        if -section.limit < out.min() and out.max() < section.limit:
            return
        at = section.at + first
        finite = np.isfinite(out)
        if encoding in QUANTIZATIONS:
            self._reject(~finite, BadKind.SCALE_NOT_FINITE, at, out, findings)
        overflows = finite & (np.abs(out) >= section.limit)
        self._reject(overflows, BadKind.OVERFLOWS_OUTPUT, at, out, findings)

    def _reject(
        self, flags: Flags, kind: BadKind, at: int, out: Doubles, findings: Findings
    ) -> None:
        """Report the first flagged value of ``out``, which starts at element ``at``."""
        index = elements.first(flags)
        if index is not None:
            offset = self._start + (at + index) * self._kind.width
            findings.add_bad((self._row.source,), offset, kind)
            out[flags] = np.nan


def row_of(source: int, slot: memoryview, length: int, window: Window | None) -> Row:
    """Return the row in a slot, given the block's ``length`` and an encoded update's window."""
    if window is None:
        return np.frombuffer(slot, np.uint8, length)
    return EncodedRow(source, np.frombuffer(slot, np.uint8, window.end - window.start), window)


def values_of(row: Row, kind: Elements, where: slice) -> Values:
    """Return the elements at the block's bytes ``where``, as an array if they need no decoding."""
    if not isinstance(row, EncodedRow):
        return row[where].view(kind.numpy)
    window = row.window
    start = window.block_start + where.start
    end = window.block_start + where.stop
    if any(span.encoding != span.dtype for span in window.table.overlapping(start, end)):
        return EncodedValues(row, kind, start, (end - start) // kind.width)
    return verbatim(row, where).view(kind.numpy)


def verbatim(row: Row, where: slice) -> Bytes:
    """Return the block's bytes ``where``, which must be whole elements that are not encoded."""
    if not isinstance(row, EncodedRow):
        return row[where]
    window = row.window
    start = window.block_start + where.start
    end = window.block_start + where.stop
    first, last = window.table.range(start, end)
    return row.data[first - window.start : last - window.start]


def sections_of(row: Row, kind: Elements, where: slice) -> Iterable[Section]:
    """Return the sections of the floats at the block's bytes ``where``."""
    count = (where.stop - where.start) // kind.width
    if not isinstance(row, EncodedRow):
        return (Section(kind.dtype.name, 0, count, where.start, 0, np.inf),)
    return EncodedValues(row, kind, row.window.block_start + where.start, count).sections()


def widen(
    kind: Elements, values: Values, out: Doubles, scratch: Scratch, findings: Findings
) -> None:
    """Convert at most a tile of values to float64, whether or not they are encoded."""
    if isinstance(values, EncodedValues):
        values.decode(out, scratch, findings)
    else:
        kind.widen(values, out, scratch)


def bytes_of(row: Row) -> Bytes:
    """Return a row's bytes as they were read."""
    return row.data if isinstance(row, EncodedRow) else row


def alike(first: int, rows: Sequence[Row]) -> Iterator[tuple[int, Sequence[Row]]]:
    """Split consecutive rows where the encodings change, and yield each group's first source."""
    windows = [row.window if isinstance(row, EncodedRow) else None for row in rows]
    start = 0
    for end in range(1, len(rows) + 1):
        if end == len(rows) or windows[end] != windows[start]:
            yield first + start, rows[start:end]
            start = end
