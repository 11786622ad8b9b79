"""Overlap independent store reads, with one bound on the threads of all rounds in the process."""

import threading
from collections.abc import Callable, Iterable
from typing import Any

from gradsharding._shared.parallel import parallel_map

MAX_THREADS = 64
"""Additional threads in the whole process. Without a free one, a caller reads sequentially, so a
slow store never blocks the rounds of another."""

MAX_AT_ONCE = 8
"""Concurrent reads of one caller."""

_free_threads = threading.BoundedSemaphore(MAX_THREADS)


def read_each[T, U](
    read: Callable[[T], U], items: Iterable[T], threads: threading.Semaphore = _free_threads
) -> list[U]:
    """Return ``read(item)`` for each item. The reads must be valid in any order.

    No read outlives the call. After an error no further read starts, and the error of the earliest
    item is raised, as in a sequential loop.
    """
    return parallel_map(read, items, MAX_AT_ONCE, name="read", budget=threads)


def read_both[T, U](first: Callable[[], T], second: Callable[[], U]) -> tuple[T, U]:
    """Return the results of two reads, as ``read_each`` does."""
    reads: list[Callable[[], Any]] = [first, second]
    first_result, second_result = read_each(lambda read: read(), reads)
    return first_result, second_result
