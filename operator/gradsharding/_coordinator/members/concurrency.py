"""Decide how many members of a series are served at once, among all series of this process.

Every site waits for all members' documents, so a series that is alone gets many threads. No series
ever waits for a thread, so a slow store cannot hold up the series of another.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

from gradsharding._shared.store import Bucket

_FEWEST = 4
_USUAL = 16
_MOST = 64
"""Half the connections that a bucket keeps open for reuse. Writing the views takes the others."""
_SHARED_THREADS = 256
_WIDE_BUCKETS = 16


class Concurrency:
    """Divides threads among concurrent maps. 300 of them get fewer than 2,000 in total."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running = 0
        self._wide: WeakSet[Bucket] = WeakSet()
        """The buckets that may exceed the usual number. They keep those connections for life."""

    @contextmanager
    def share(self, calls: int, bucket: Bucket | None) -> Iterator[int]:
        """Yield the number of threads for a map, whose calls use the connections of ``bucket``."""
        with self._lock:
            self._running += 1
            threads = min(calls, _MOST, max(_FEWEST, _SHARED_THREADS // self._running))
            if threads > _USUAL and bucket is not None and len(self._wide) < _WIDE_BUCKETS:
                self._wide.add(bucket)
            if bucket not in self._wide:
                threads = min(threads, _USUAL)
        try:
            yield threads
        finally:
            with self._lock:
                self._running -= 1
