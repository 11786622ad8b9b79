"""Share the span tables of encoded updates, and relate their stored bytes to canonical ones."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from gradsharding_reducer.task import BLOCK, DTYPES, QUANTIZATIONS, Extent, Span, StoredIndex

_STORED = attrgetter("stored")


class SpanTables(NamedTuple):
    """The distinct tables, and the index of each update's table, or None if it is not encoded."""

    tables: tuple[tuple[Span, ...], ...] = ()
    numbers: tuple[int | None, ...] = ()


def span_tables(updates: Iterable[tuple[Span, ...]]) -> SpanTables:
    """Number the distinct tables in the order of their first use."""
    distinct: dict[tuple[Span, ...], int] = {}
    # Most updates share one object, and hashing a table takes as long as it has spans.
    by_identity: dict[int, int] = {}
    tables = list(updates)
    for spans in tables:
        if spans and id(spans) not in by_identity:
            by_identity[id(spans)] = distinct.setdefault(spans, len(distinct))
    return SpanTables(tuple(distinct), tuple(by_identity.get(id(spans)) for spans in tables))


def max_width(spans: Iterable[Span]) -> int:
    """Return the width of the widest elements that are stored wider than the output's, or 0."""
    widths = ((DTYPES.get(span.encoding, 0), DTYPES[span.dtype]) for span in spans)
    return max((stored for stored, canonical in widths if stored > canonical), default=0)


def max_density(spans: Sequence[Span], window: int) -> float:
    """Return the most stored bytes per canonical byte in any ``window`` canonical bytes."""
    index = StoredIndex(spans)
    window = min(window, spans[-1].end - spans[0].start)
    starts = (at for span in spans for at in (span.start, span.end - window))
    return max(high - low for low, high in (index.range(at, at + window) for at in starts)) / window


def canonical_extents(extents: Iterable[Extent], spans: Sequence[Span]) -> tuple[Extent, ...]:
    """Give an encoded update's extents the canonical ranges that they hold, for counting them."""
    found = []
    for extent in extents:
        low = extent.start
        high = extent.start + extent.length
        start = _canonical(spans[bisect_right(spans, low, key=_STORED) - 1], low)
        end = _canonical(spans[max(0, bisect_left(spans, high, key=_STORED) - 1)], high)
        found.append(extent._replace(start=start, length=max(0, end - start)))
    return tuple(found)


def _canonical(span: Span, stored: int) -> int:
    """Convert a stored offset that lies between two elements or blocks of a span."""
    if span.encoding in QUANTIZATIONS:
        elements = (stored - span.stored) // QUANTIZATIONS[span.encoding].block_bytes * BLOCK
    else:
        elements = (stored - span.stored) // DTYPES[span.encoding]
    return min(span.end, span.start + elements * DTYPES[span.dtype])
