"""Generate a task's blocks as they are needed. No I/O.

A shard of a large model has hundreds of thousands of blocks, and a list of them would make a
function's memory grow with the model. Generating a block takes microseconds, so every consumer
iterates for itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.reading.stored import StoredRanges
from gradsharding_reducer.task import BLOCK, MAX_GAP, STATE, OutputKind, StateIndex, StoredIndex
from gradsharding_reducer.tiles import MEASURED_ELEMENTS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from gradsharding_reducer.reading.blocks import Block
    from gradsharding_reducer.task import ReduceTask


class TaskBlocks:
    """The blocks of a task's parts, in order. It can be iterated any number of times."""

    def __init__(self, task: ReduceTask) -> None:
        self._task = task
        self._stored = StoredRanges(task)
        self._states = StateIndex(task.runs)
        self._max_elements = task.work.most_elements(task.tuning.range_bytes)
        self._reads_state = any(source.role == STATE for source in task.read)
        if task.measure:
            self._tile = MEASURED_ELEMENTS
        elif task.work.patches:
            self._tile = BLOCK
        else:
            self._tile = 1

    def __iter__(self) -> Iterator[Block]:
        for number in range(len(self._task.parts)):
            yield from self.of_part(number)

    def of_part(self, number: int) -> Iterator[Block]:
        """Yield the blocks of the part at this index of the task."""
        part = self._task.parts[number]
        blocks = self._stored.blocks(part.start, part.end, self._max_elements, self._tile, MAX_GAP)
        for block in blocks:
            if not (block.is_copied and self._task.measure):  # copied bytes are not measured
                yield block

    def state_range(self, block: Block) -> tuple[int, int]:
        """Return the byte range of a state vector that corresponds to a block."""
        assert self._task.server is not None
        first = self._task.server.outputs[0].parts[0].start
        origin = self._task.parts[0].start
        start = first + self._states.span(origin, block.start)
        return start, start + self._states.span(block.start, block.end)

    def state_bytes_read(self, block: Block) -> int:
        """Return the bytes that a block takes from each previous state vector, if there is any."""
        return self._states.span(block.start, block.end) if self._reads_state else 0

    def longest_written(self) -> dict[OutputKind, int]:
        """Return the most bytes that any block adds to each kind of output."""
        step = self._task.server
        spans = StoredIndex(step.patch.spans if step and step.patch else ())
        model = 0
        state = 0
        patch = 0
        for block in self:
            patch_start, patch_end = spans.range(block.start, block.end)
            model = max(model, block.end - block.start)
            state = max(state, self._states.span(block.start, block.end))
            patch = max(patch, patch_end - patch_start)
        return {OutputKind.MODEL: model, OutputKind.STATE: state, OutputKind.PATCH: patch}
