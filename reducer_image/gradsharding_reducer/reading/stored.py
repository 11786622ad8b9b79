"""Locate each block in the stored bytes of encoded updates. No I/O and no numpy."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from gradsharding_reducer.encoding import StoredIndex, Window
from gradsharding_reducer.methods.base import MAX_GROUP, Shape
from gradsharding_reducer.reading.blocks import Block, blocks
from gradsharding_reducer.task import ReduceTask


class Survey(NamedTuple):
    """The sizes of an invocation's blocks, which determine its buffers.

    Attributes:
        blocks: The number of blocks.
        elements: The most elements of any block.
        range_bytes: The longest range that any block has in an update, the base or a state vector.
        window_bytes: The longest range that any block has in an encoded update.
    """

    blocks: int
    elements: int
    range_bytes: int
    window_bytes: int


class Slots(NamedTuple):
    """The size of an invocation's ring.

    Attributes:
        number: The number of slots.
        length: The bytes of each.
        reserved: The bytes of each further slot, which only the base and the state may use.
    """

    number: int
    length: int
    reserved: tuple[int, ...] = ()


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
        runs = self._task.runs
        range_bytes = self._task.tuning.range_bytes
        longest = self._longest if self._tables else None
        return blocks(runs, start, end, range_bytes, max_elements, tile, max_gap, longest)

    def survey(
        self, blocks: Iterable[Block], state_bytes: Callable[[Block], int] = lambda _block: 0
    ) -> Survey:
        """Measure the blocks in one pass. ``state_bytes`` gives a block's range of a state vector."""
        count = 0
        elements = 0
        range_bytes = 0
        window_bytes = 0
        for block in blocks:
            count += 1
            elements = max(elements, block.elements)
            range_bytes = max(range_bytes, block.end - block.start, state_bytes(block))
            for window in self.windows(block):
                window_bytes = max(window_bytes, window.end - window.start)
                if not block.is_copied:
                    range_bytes = max(range_bytes, window.end - window.start)
        return Survey(count, elements, range_bytes, window_bytes)

    def slots(self, survey: Survey) -> Slots:
        """Divide the planned memory of the ring.

        If all updates are much smaller than the model, their share becomes more and shorter slots, so
        that the mean can add whole groups per pass.
        """
        task = self._task
        method = self._task.work
        updates = len(self._task.sources)
        planned = task.tuning.prefetch + method.ranges(updates)
        length = survey.range_bytes
        uniform = Slots(min(planned, survey.blocks * len(task.read)), length)
        if task.measure or method.shape is Shape.GATHER or None in self._encodings[:updates]:
            return uniform
        short = survey.window_bytes
        if not short:
            return uniform
        reserved = (length,) * (len(task.read) - updates)
        # With more slots than updates, the next block's base would wait for a reserved slot.
        number = min(task.tuning.prefetch + MAX_GROUP, updates)
        number = min(number, (planned - len(reserved)) * length // short)
        return Slots(number, short, reserved) if number > task.tuning.prefetch + 1 else uniform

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
