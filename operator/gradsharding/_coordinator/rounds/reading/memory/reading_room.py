"""Limit the bytes of sites' documents that one round, and all rounds together, read at a time."""

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from gradsharding.formats import HEADER_LIMIT

LARGE_BYTES = 1 << 20
"""Only larger documents wait for those of other rounds. Most models have none, so another
federation's slow store does not delay them."""


class _ByteBudget:
    """A semaphore counted in bytes. A request above its capacity waits until it can run alone.

    Requests are served in order. Otherwise a stream of small ones would starve a large one.
    """

    def __init__(self, size: int) -> None:
        self._size = self._free = size
        self._changed = threading.Condition()
        self._queue: deque[object] = deque()

    @contextmanager
    def take(self, count: int) -> Iterator[None]:
        count = min(count, self._size)
        ticket = object()
        with self._changed:
            self._queue.append(ticket)
            try:
                self._changed.wait_for(lambda: self._queue[0] is ticket and self._free >= count)
            finally:
                self._queue.remove(ticket)
                self._changed.notify_all()
            self._free -= count
        try:
            yield
        finally:
            with self._changed:
                self._free += count
                self._changed.notify_all()


_large_indexes = _ByteBudget(HEADER_LIMIT)
_large_documents = _ByteBudget(HEADER_LIMIT)


class ReadingRoom:
    """The room of one round, which reads at most ``size`` bytes at a time.

    A thread takes its round's budget before the shared one, so that a round with many updates
    cannot fill the shared queue.
    """

    def __init__(self, size: int) -> None:
        self._indexes = _ByteBudget(size)
        self._documents = _ByteBudget(size)

    @contextmanager
    def take(self, count: int) -> Iterator[None]:
        """Reserve room to read and parse a document of ``count`` bytes."""
        shared = _large_documents.take(count) if count > LARGE_BYTES else nullcontext()
        with self._documents.take(count), shared:
            yield

    @contextmanager
    def keep_index(self, size: int) -> Iterator[None]:
        """Reserve room for an index, which stays in memory while its files' headers are read.

        An index names every tensor, so this also limits the tensors of the headers that are not
        joined yet. Call it before ``take``, because the opposite order could deadlock.
        """
        own = self._indexes.take(size) if size else nullcontext()
        shared = _large_indexes.take(size) if size > LARGE_BYTES else nullcontext()
        with own, shared:
            yield
