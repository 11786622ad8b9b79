"""Report the progress of a verification across all its passes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, TypeVar

from gradsharding.verification.values import Decoded, Values

if TYPE_CHECKING:
    from gradsharding_reducer.task import Run

Body = TypeVar("Body", bound=Values)

Watch = Callable[[int, int], None]
"""Callback receiving (bytes_read, total_bytes)."""


class ReadCounter:
    """Count the bytes that are read and report each increase."""

    def __init__(self, total: int, watch: Watch) -> None:
        self.bytes_read = 0
        self._total, self._watch = total, watch

    def each(self, bodies: Iterable[Body]) -> Iterator[Body]:
        """Yield the bodies, counting each as it is consumed."""
        for body in bodies:
            self._add(body)
            yield body

    def reader(self, read: Callable[[Run], Body]) -> Callable[[Run], Body]:
        """Wrap a reader so that its bytes are counted."""

        def counted(block: Run) -> Body:
            body = read(block)
            self._add(body)
            return body

        return counted

    def _add(self, body: Values) -> None:
        self.bytes_read += body.stored if isinstance(body, Decoded) else len(body)
        self._watch(self.bytes_read, self._total)
