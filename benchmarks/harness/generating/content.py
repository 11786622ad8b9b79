"""The bytes of objects, which are either kept in memory or generated. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


class Cycle:
    """Bytes that repeat without end. Positions count from the start of the first period."""

    def __init__(self, period: bytes) -> None:
        self.length = len(period)
        # In two periods, every range of up to one period is contiguous.
        self._twice = period * 2

    def pieces(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield the bytes ``[start, end)`` without copying them."""
        phase = start % self.length
        for position in range(start, end, self.length):
            size = min(self.length, end - position)
            yield memoryview(self._twice)[phase : phase + size]

    def find(self, data: bytes) -> int | None:
        """Return the first position that has these bytes, if any."""
        position = self._twice.find(data)
        return None if position < 0 else position

    def first_difference(self, position: int, data: bytes | memoryview) -> int | None:
        """Compare up to one period with the bytes at a position. Return the index that differs."""
        phase = position % self.length
        # This is a memcmp, whereas comparing memoryviews takes a call for each byte.
        if self._twice.startswith(data, phase):
            return None
        return next(index for index, byte in enumerate(data) if byte != self._twice[phase + index])


@dataclass(frozen=True, slots=True)
class Content:
    """An object's bytes: first ``kept``, and then the range ``generated`` of a cycle."""

    kept: bytes
    cycle: Cycle | None = None
    generated: range = range(0)

    @property
    def size(self) -> int:
        """Return the number of bytes."""
        return len(self.kept) + len(self.generated)

    def pieces(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield the bytes ``[start, end)`` without copying them."""
        kept = len(self.kept)
        if start < kept:
            yield memoryview(self.kept)[start:end]
        if self.cycle is not None and end > kept:
            wanted = self.generated[max(start - kept, 0) : end - kept]
            yield from self.cycle.pieces(wanted.start, wanted.stop)
