"""Merge adjacent runs into stretches, without I/O or numpy.

Bytes between stretches are copied from the base and are not folded.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding_reducer.task.fields import Run

MAX_GAP = 256 << 10
"""The most unwanted bytes that are read to save one request, which takes about as much CPU time."""

_END = attrgetter("end")


def stretches(runs: Sequence[Run], start: int, end: int) -> Iterator[tuple[int, int]]:
    """Find the contiguous ranges that runs cover, in time proportional to the runs visited.

    Args:
        runs: The model's runs, sorted by offset.
        start: The canonical offset at which to start.
        end: The canonical offset at which to stop.

    Yields:
        The start and end of each maximal covered range within ``[start, end)``, in order.
    """
    first = last = start
    for index in range(bisect_right(runs, start, key=_END), len(runs)):
        _, run_start, run_end = runs[index]
        if run_start >= end:
            break
        if run_start > last:
            if last > first:
                yield first, last
            first = run_start
        last = min(run_end, end)
    if last > first:
        yield first, last
