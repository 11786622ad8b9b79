"""Decide when an invocation is slow enough to deserve a second one. No I/O."""

from dataclasses import dataclass, field
from math import inf

from gradsharding_reducer.task import ReduceTask

FINISHED_PER_UNFINISHED = 2
"""Two thirds of the shards must have finished. Until then, the whole round may just be slow."""

SLOWDOWN = 1.25
"""An invocation is overdue after this multiple of its expected duration."""


def input_bytes(task: ReduceTask) -> int:
    """Return the number of bytes that a task reads, which determines its duration."""
    return sum(extent.length for source in task.read for extent in source.extents)


@dataclass(slots=True)
class Pace:
    """The durations of one plan's finished shards. No patience is below ``floor_seconds``."""

    floor_seconds: float
    _finished: list[tuple[float, int]] = field(default_factory=list, init=False)

    def add(self, seconds: float, size: int) -> None:
        """Note an invocation that read ``size`` bytes and finished its shard."""
        self._finished.append((seconds, max(size, 1)))

    def patience(self, size: int, unfinished: int) -> float:
        """Return the seconds from its own start after which a task of ``size`` bytes straggles.

        ``unfinished`` counts the shards that are running or waiting, including this one.
        """
        if len(self._finished) < FINISHED_PER_UNFINISHED * max(unfinished, 1):
            return inf
        # A smaller task gets no less time, since part of each duration is a fixed cost.
        expected = sorted(seconds * max(1.0, size / other) for seconds, other in self._finished)
        upper_quartile = expected[3 * len(expected) // 4]
        return max(self.floor_seconds, SLOWDOWN * upper_quartile)
