"""Check several blocks at once, with the results and errors of a sequential loop.

NumPy and the sockets release the GIL, so threads are enough.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue

import numpy as np

from gradsharding._shared.parallel import usable_cores
from gradsharding._tools.verification.values import Values, stored_bytes
from gradsharding_reducer.task import Run

MAX_THREADS = 16

_THREAD_BYTES = 64 << 20
"""A bound on the blocks and reads that each thread holds."""

_MEMORY_LIMITS = (
    Path("/sys/fs/cgroup/memory.max"),
    Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"),
)
"""The files with a container's own limit, under cgroup v2 and v1."""

READS_AHEAD = 4
"""The reads that each thread requests before it needs them."""

_REUSED_BYTES = 30 << 20
"""Just below 32 MiB, above which a freed block no longer raises glibc's thresholds."""


Watch = Callable[[int, int], None]
"""Callback receiving (bytes_read, total_bytes)."""

Reader = Callable[[Run], Values]

Fetch = Callable[[Run, Iterable[Reader]], Iterator[Values]]
"""Yield what each reader returns for a block, in order. Only a few results are held at a time."""


def default_threads(limit_files: Iterable[Path] = _MEMORY_LIMITS) -> int:
    """Return one thread per core, and one that computes while another waits for the store.

    A container sees all cores of its node, so its threads may take only half of its memory.
    """
    threads = min(usable_cores() + 1, MAX_THREADS)
    for path in limit_files:
        with suppress(OSError, ValueError):  # no such cgroup, or the text "max"
            affordable = int(path.read_text()) // 2 // _THREAD_BYTES
            threads = min(threads, max(1, affordable))
    return threads


class Workers:
    """The threads of one verification, and their count of the bytes that they read.

    Attributes:
        bytes_read: The bytes behind the results so far, without what was read ahead for later ones.
    """

    def __init__(self, threads: int, total_bytes: int, watch: Watch) -> None:
        self.bytes_read = 0
        self._threads = threads
        self._total_bytes = total_bytes
        self._watch = watch
        self._progress = 0
        self._unreported: SimpleQueue[int] = SimpleQueue()
        if total_bytes > _REUSED_BYTES:
            _keep_freed_memory()

    @contextmanager
    def map[Item, Result](
        self,
        work: Callable[[Item, Fetch], Result],
        items: Iterable[Item],
        *,
        is_thread_safe: bool = True,
    ) -> Iterator[Iterator[Result]]:
        """Provide the result of ``work`` for each item. No thread outlives the ``with`` block.

        Work that is not thread-safe runs in the caller's thread, and only its reads in others.
        """
        reading = ThreadPoolExecutor(self._threads * READS_AHEAD, thread_name_prefix="verify-read")
        working = ThreadPoolExecutor(self._threads, thread_name_prefix="verify")
        run = partial(self._run, reading, work)
        if is_thread_safe:
            futures = (working.submit(run, item) for item in items)
            results = map(self._result, _ahead(futures, self._threads))
        else:
            results = map(run, items)
        try:
            yield self._counted(results)
        finally:
            working.shutdown(wait=False, cancel_futures=True)
            # Without its reads, a thread fails instead of finishing a block of a thousand updates.
            reading.shutdown(cancel_futures=True)
            working.shutdown()

    def _result[Result](self, future: Future[Result]) -> Result:
        """Wait, and report the progress from here: the user's callback need not be thread-safe."""
        future.add_done_callback(lambda _: self._unreported.put(0))  # ends the wait below
        while not future.done():
            self._report(self._unreported.get())
        return future.result()

    def _counted[Result](self, results: Iterable[tuple[Result, int]]) -> Iterator[Result]:
        for result, size in results:
            self.bytes_read += size
            for _ in range(self._unreported.qsize()):
                self._report(self._unreported.get())
            yield result

    def _report(self, size: int) -> None:
        if size:
            self._progress += size
            self._watch(self._progress, self._total_bytes)

    def _run[Item, Result](
        self, pool: ThreadPoolExecutor, work: Callable[[Item, Fetch], Result], item: Item
    ) -> tuple[Result, int]:
        """Return an item's result, and the number of bytes that it read."""
        sizes: list[int] = []

        def fetch(block: Run, readers: Iterable[Reader]) -> Iterator[Values]:
            futures = (pool.submit(read, block) for read in readers)
            for future in _ahead(futures, READS_AHEAD):
                body = future.result()
                size = stored_bytes(body)
                sizes.append(size)
                self._unreported.put(size)
                yield body

        result = work(item, fetch)
        return result, sum(sizes)


def _ahead[Item](items: Iterable[Item], count: int) -> Iterator[Item]:
    """Yield each item only after ``count`` later ones have been created, or all of them."""
    waiting: deque[Item] = deque()
    for item in items:
        waiting.append(item)
        if len(waiting) > count:
            yield waiting.popleft()
    while waiting:
        yield waiting.popleft()


def _keep_freed_memory() -> None:
    """Make glibc reuse one block's buffers for the next, instead of faulting new pages in.

    It keeps free memory up to twice the largest block freed so far: see ``M_MMAP_THRESHOLD`` in
    https://man7.org/linux/man-pages/man3/mallopt.3.html. This block is never touched.
    """
    np.empty(_REUSED_BYTES, np.uint8)
