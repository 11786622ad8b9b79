"""Limit the bytes of sites' documents that one round, and all rounds together, read at a time."""

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from gradsharding.formats import HEADER_LIMIT

LARGE_BYTES = 1 << 20
"""Only larger documents wait for those of other rounds. Most models have none, so another
federation's slow store does not delay them."""


class _ByteBudget:
    """A semaphore counted in bytes. A request above its capacity waits until it can run alone."""

    def __init__(self, size: int) -> None:
        self._size = self._free = size
        self._changed = threading.Condition()

    @contextmanager
    def take(self, count: int) -> Iterator[None]:
        count = min(count, self._size)
        with self._changed:
            self._changed.wait_for(lambda: self._free >= count)
            self._free -= count
        try:
            yield
        finally:
            with self._changed:
                self._free += count
                self._changed.notify_all()


# To avoid a deadlock, a thread takes these in this order, and its round's own budget last.
_large_indexes = _ByteBudget(HEADER_LIMIT)
_large_documents = _ByteBudget(HEADER_LIMIT)


def room_for_index(size: int) -> AbstractContextManager[None]:
    """Reserve room for an index, which stays in memory while the headers of its files are read."""
    return _large_indexes.take(size) if size > LARGE_BYTES else nullcontext()


class ReadingRoom:
    """The room of one round, which reads at most ``size`` bytes at a time."""

    def __init__(self, size: int) -> None:
        self._own = _ByteBudget(size)

    @contextmanager
    def take(self, count: int) -> Iterator[None]:
        """Reserve room to read and parse a document of ``count`` bytes."""
        shared = _large_documents.take(count) if count > LARGE_BYTES else nullcontext()
        with shared, self._own.take(count):
            yield
