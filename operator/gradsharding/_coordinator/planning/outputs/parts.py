"""Partition outputs into upload parts and assign the parts to shards."""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from gradsharding_reducer.task import DTYPES, Run, StateIndex


class PlannedPart(NamedTuple):
    """An upload part with canonical bytes ``[start, end)``. Part 1 also contains the header."""

    number: int
    start: int
    end: int


class StateCut(NamedTuple):
    """The minimum part size of the state vectors, and the header length that part 1 includes."""

    min_bytes: int
    header_length: int


def cut(
    runs: Sequence[Run],
    size: int,
    header_length: int,
    part_bytes: int,
    state: StateCut | None = None,
    tile: int = 1,
    begin: int = 0,
) -> tuple[PlannedPart, ...]:
    """Partition ``[begin, size)`` into parts of about ``part_bytes``; only the last may be smaller.

    Boundaries are rounded up to a multiple of ``tile`` elements from the start of their run. The
    header counts towards part 1, unless it exceeds half a part: then it enlarges part 1, which
    must contain data. With a ``state``, integer tensors lengthen a part because they have none.
    """
    parts: list[PlannedPart] = []
    start = begin
    index = 0
    states = StateIndex(runs) if state is not None else None
    while start < size or not parts:
        room = (
            part_bytes - header_length
            if not parts and header_length * 2 <= part_bytes
            else part_bytes
        )
        end = min(start + room, size)
        while index < len(runs) and runs[index].end <= end:
            index += 1
        if end < size and index < len(runs):
            # Rounding up cannot take a part below the store's minimum size.
            run = runs[index]
            end = min(run.end, end + -(end - run.start) % (DTYPES[run.dtype] * tile))
        if states is not None and state is not None:
            min_bytes = state.min_bytes - (0 if parts else state.header_length)
            end = _with_state(states, runs, start, end, size, min_bytes)
        parts.append(PlannedPart(len(parts) + 1, start, end))
        start = end
    return tuple(parts)


def _with_state(
    states: StateIndex, runs: Sequence[Run], start: int, end: int, size: int, min_bytes: int
) -> int:
    """Extend a part until its state is long enough, or to the end if no state would remain."""
    for run in runs:
        if end >= size or states.span(start, end) >= min_bytes:
            break
        if run.end > end:
            width = DTYPES[run.dtype]
            missing = -(-(min_bytes - states.span(start, end)) // 4) * width
            low = max(run.start, end)
            end = min(run.end, low + missing) if states.span(run.start, run.end) else run.end
    return end if states.span(end, size) else size


def mapped(parts: Iterable[PlannedPart], at: Callable[[int], int]) -> tuple[PlannedPart, ...]:
    """Return the corresponding parts of an output to whose offsets ``at`` maps canonical ones."""
    return tuple(PlannedPart(number, at(start), at(end)) for number, start, end in parts)


def assign_parts(parts: int, shards: int, files: Iterable[int] = ()) -> tuple[tuple[int, int], ...]:
    """Divide the parts evenly among at most ``shards`` shards, as ``(first, last)`` part numbers.

    ``files`` gives the first part of each output file. A shard that would span several files is
    split, which adds shards.
    """
    # A task has one model header and one upload, so its parts must be in the same file.
    count = min(parts, shards)
    borders = sorted(
        {parts * i // count for i in range(count + 1)} | {first_part - 1 for first_part in files}
    )
    return tuple((a + 1, b) for a, b in pairwise(borders))
