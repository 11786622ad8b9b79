"""Locate each block in the stored bytes of encoded updates. No I/O and no numpy."""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, NamedTuple

from gradsharding_reducer.blocks import blocks
from gradsharding_reducer.task.encodings import StoredIndex

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from gradsharding_reducer.blocks import Block
    from gradsharding_reducer.task import ReduceTask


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


class StoredRanges:
    """Maps a task's canonical ranges to the ranges that are read from each of its inputs."""

    def __init__(self, task: ReduceTask) -> None:
        self._task = task
        self._encodings = [source.encoding for source in task.read]
        self._tables = [StoredIndex(spans) for spans in task.encodings]

    def blocks(
        self, start: int, end: int, max_elements: int, tile: int = 1, max_gap: int = 0
    ) -> Iterator[Block]:
        """Split ``[start, end)`` as ``blocks`` does, so that stored ranges fit ``range_bytes`` too.

        A block is never shorter than one tile. At the minimum range size, a tile of F64 values may
        therefore exceed it by the quantization blocks at its two ends.
        """
        runs, range_bytes = self._task.runs, self._task.tuning.range_bytes
        longest = self._longest if self._tables else None
        return blocks(runs, start, end, range_bytes, max_elements, tile, max_gap, longest)

    def slot_bytes(self, all_blocks: Iterable[Block]) -> int:
        """Return the longest range that any of these blocks has in an update or in the base."""
        longest = 0
        for block in all_blocks:
            windows = () if block.is_copied else self.windows(block)
            longest = max([longest, block.end - block.start, *(w.end - w.start for w in windows)])
        return longest

    def windows(self, block: Block) -> list[Window]:
        """Return the block's window in each of the task's ``encodings``."""
        return [
            Window(table, block.start, *table.range(block.start, block.end))
            for table in self._tables
        ]

    def range(self, source: int, block: Block) -> tuple[int, int]:
        """Return the block's range in the offsets of the extents of an update or the base."""
        encoding = self._encodings[source]
        if encoding is None:
            return block.start, block.end
        return self._tables[encoding].range(block.start, block.end)

    def _longest(self, start: int) -> int:
        """Return the most canonical bytes from ``start`` on whose stored ranges fit a range."""
        range_bytes = self._task.tuning.range_bytes

        def stored_bytes(length: int) -> int:
            ranges = (table.range(start, start + length) for table in self._tables)
            return max(end - first for first, end in ranges)

        if stored_bytes(range_bytes) <= range_bytes:
            return range_bytes
        return bisect_right(range(1, range_bytes), range_bytes, key=stored_bytes)
