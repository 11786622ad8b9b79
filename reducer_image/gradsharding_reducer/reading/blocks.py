"""Split a part into blocks and locate each block's bytes in a source. No I/O.

A model can have one run per tensor, and a task as many extents. All lookups use bisection, so a
task takes time proportional to its runs plus its blocks, never to their product.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from gradsharding_reducer.methods.base import Segment
from gradsharding_reducer.task import DTYPES, Extent, Run, stretches

_START = attrgetter("start")


@dataclass(frozen=True, slots=True)
class Block:
    """Canonical bytes ``[start, end)`` that are folded together, aligned to elements.

    ``elements`` is the accumulator's length, or 0 for a copied block. ``runs`` are the task's
    runs, and ``first`` is the index of the run that contains ``start``. ``gap_bytes`` lie between
    the block's runs: they are not folded, and the output takes them from the base.
    """

    start: int
    end: int
    elements: int
    runs: Sequence[Run]
    first: int
    gap_bytes: int = 0

    @property
    def is_copied(self) -> bool:
        """Whether the block is copied from the base, without reading any update."""
        return not self.elements

    @property
    def segments(self) -> tuple[Segment, ...]:
        """The block's single-dtype pieces in order; empty for a copied block.

        Recomputed on every access, so read it once per block. Only the fold needs them.
        """
        found: list[Segment] = []
        at = self.start
        element = 0
        index = self.first
        while element < self.elements:
            dtype, start, end = self.runs[index]
            index += 1
            at = max(at, start)
            count = (min(end, self.end) - at) // DTYPES[dtype]
            if count:  # a run of no elements has nothing to fold
                found.append(Segment(dtype, at - self.start, element, count))
                at += count * DTYPES[dtype]
                element += count
        return tuple(found)


class Read(NamedTuple):
    """A read of ``length`` bytes at ``offset`` of ``object`` into byte ``at`` of the block."""

    object: int
    offset: int
    length: int
    at: int


def blocks(
    runs: Sequence[Run],
    start: int,
    end: int,
    range_bytes: int,
    max_elements: int,
    tile: int = 1,
    max_gap: int = 0,
    longest: Callable[[int], int] | None = None,
) -> Iterator[Block]:
    """Split the element-aligned canonical bytes ``[start, end)`` into blocks.

    A block has at most ``range_bytes`` bytes and ``max_elements`` elements; both limits must fit
    one tile. Inside a run, blocks end on a multiple of ``tile`` elements, provided that ``start``
    and ``end`` do. ``longest`` returns a lower limit than ``range_bytes`` for the block at an offset,
    which still gets at least one tile.

    A block may span several runs, because models place 8-byte counters between their tensors and
    a request for each would be slow. It may also span gaps of up to ``max_gap`` bytes between runs,
    which count toward both limits. Other gaps become copied blocks. The time taken is proportional
    to the runs visited plus the blocks yielded.
    """
    at = start
    for first, last in _joined(stretches(runs, start, end), max_gap):
        for block in _folded(
            runs, first, last, longest or (lambda _: range_bytes), max_elements, tile
        ):
            yield from _copied(runs, at, block.start, range_bytes)
            yield block
            at = block.end
    yield from _copied(runs, at, end, range_bytes)


def _joined(spans: Iterator[tuple[int, int]], max_gap: int) -> Iterator[tuple[int, int]]:
    """Join sorted ranges that are at most ``max_gap`` bytes apart."""
    joined = next(spans, None)
    if joined is None:
        return
    for start, end in spans:
        if start - joined[1] > max_gap:
            yield joined
            joined = start, end
        else:
            joined = joined[0], end
    yield joined


def _copied(runs: Sequence[Run], start: int, end: int, range_bytes: int) -> Iterator[Block]:
    for at in range(start, end, range_bytes):
        yield Block(at, min(at + range_bytes, end), 0, runs, 0)


def _folded(
    runs: Sequence[Run],
    start: int,
    end: int,
    longest: Callable[[int], int],
    max_elements: int,
    tile: int,
) -> Iterator[Block]:
    index = max(0, bisect_right(runs, start, key=_START) - 1)
    at = first = start
    first_index = index
    elements = 0
    gap_bytes = 0
    room = max_elements
    max_bytes = longest(first)
    while at < end:
        dtype, run_start, stop = runs[index]
        width = DTYPES[dtype]
        resume = max(at, run_start)
        # A gap counts as elements, so that it does not lengthen blocks beyond the planned memory.
        skipped = -(-(resume - at) // width)
        count = min(
            (min(end, stop) - resume) // width,
            max((max_bytes - (resume - first)) // width, tile if resume == first else 0),
            room - skipped,
        )
        if resume + count * width < min(end, stop):
            count -= ((resume - run_start) // width + count) % tile
        if count > 0:
            gap_bytes += resume - at
            at = resume + count * width
            elements += count
            room -= skipped + count
        if max(at, resume) >= stop:
            index += 1
        elif at < end:  # the block is full, and the run continues
            yield Block(first, at, elements, runs, first_index, gap_bytes)
            at = first = max(at, resume)
            max_bytes = longest(first)
            first_index = index
            elements = 0
            gap_bytes = 0
            room = max_elements
    if elements:
        yield Block(first, end, elements, runs, first_index, gap_bytes)


class ExtentIndex:
    """Maps byte ranges, canonical or stored like the extents, to reads from a source's objects."""

    def __init__(self, extents: Sequence[Extent]) -> None:
        self._extents = extents

    def reads(self, start: int, end: int) -> Iterator[Read]:
        """Yield the reads for bytes ``[start, end)``, merging adjacent ones.

        Bytes that no extent covers, such as an update's unselected tensors, are left out.
        """
        last: Read | None = None
        first = max(0, bisect_right(self._extents, start, key=_START) - 1)
        for i in range(first, len(self._extents)):
            extent = self._extents[i]
            if extent.start >= end:
                break
            at = max(start, extent.start)
            length = min(extent.start + extent.length, end) - at
            if length <= 0:  # an empty extent, or one that ends before ``start``
                continue
            read = Read(extent.object, extent.offset + at - extent.start, length, at - start)
            if (
                last
                and last.object == read.object
                and read.offset - last.offset == read.at - last.at == last.length
            ):
                last = last._replace(length=last.length + length)
                continue
            if last:
                yield last
            last = read
        if last:
            yield last
