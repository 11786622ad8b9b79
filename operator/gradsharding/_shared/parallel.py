"""Call a function for many items in threads, and return the results in order.

No call outlives the map, whether it returns, fails or is interrupted, so a caller may then close
what the calls use. A caller that needs another policy for errors wraps its function:
``transport/connection/parallel.py`` cancels running calls, and ``members/documents.py`` carries on.
``parallel_map`` returns all results at once, and ``results_in_order`` streams them.
``read_each`` overlaps store reads, with one bound on the threads of all rounds in the process.
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from queue import Empty, SimpleQueue
from typing import Any

_INTERRUPT_POLL_SECONDS = 0.2
_CALLS_AHEAD_PER_THREAD = 2

MAX_THREADS = 64
"""Additional threads in the whole process. Without a free one, a caller reads sequentially, so a
slow store never blocks the rounds of another."""

MAX_AT_ONCE = 8
"""Concurrent reads of one caller."""

_free_threads = threading.BoundedSemaphore(MAX_THREADS)


def usable_cores() -> int:
    """Count the cores that this process may use. Only Linux reports a restriction."""
    return os.process_cpu_count() or 1


def parallel_map[T, R](
    work: Callable[[T], R],
    items: Iterable[T],
    at_once: int,
    *,
    name: str,
    budget: threading.Semaphore | None = None,
    stop: threading.Event | None = None,
) -> list[R]:
    """Return ``work(item)`` for each item, with at most ``at_once`` calls at a time.

    After an error or an interrupt no further call starts. The error of the earliest item is raised,
    as in a sequential loop.

    Args:
        work: The function, whose calls must be valid in any order.
        items: Its arguments.
        at_once: The most concurrent calls.
        name: The name of the threads.
        budget: Threads that several maps share. The caller then works too, so that it never waits
            for a free thread. Without a budget it only waits, and notices an interrupt at once.
        stop: An event that the map sets on an error or an interrupt, for running calls to check.
    """
    pending = deque(enumerate(items))
    results: dict[int, R] = {}
    errors: dict[int, BaseException] = {}
    stopped = stop or threading.Event()

    def drain() -> None:
        while not stopped.is_set():
            try:
                index, item = pending.popleft()
            except IndexError:
                return
            try:
                results[index] = work(item)
            except BaseException as error:  # noqa: BLE001 - raised in the calling thread
                errors[index] = error
                stopped.set()

    wanted = min(len(pending), at_once)
    if budget is not None:
        wanted -= 1
    helpers: list[_Helper] = []
    try:
        for _ in range(wanted):
            if not pending:  # quick calls end sooner than threads start
                break
            helper = _Helper(drain, name, budget)
            helpers.append(helper)  # before it starts, because an interrupt may come in between
            if not helper.try_start():
                helpers.pop()
                break
        if budget is not None or not helpers:
            drain()
        for helper in helpers:
            helper.wait()
    except BaseException:
        stopped.set()
        for helper in helpers:
            helper.wait()
        raise
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in range(len(results))]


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


def results_in_order[R](
    calls: Iterable[Callable[[], R]], threads: int, *, name: str
) -> Generator[R]:
    """Yield the result of each call, while a few later calls run in other threads.

    Results and errors appear as in a sequential loop. The threads have ended once the generator is
    exhausted, has failed or is closed.

    Args:
        calls: Short computations that wait for no other thread. Only the consumer's thread iterates
            over them, so the iterator may use what belongs to that thread, such as a GPU.
        threads: The number of threads, including the consumer's.
        name: The name of the other threads.
    """
    if threads == 1:
        for function in calls:
            yield function()
        return
    unstarted: SimpleQueue[_Call[R] | None] = SimpleQueue()

    def serve() -> None:
        while (call := unstarted.get()) is not None:
            call.run()

    def take() -> _Call[R] | None:
        try:
            return unstarted.get_nowait()
        except Empty:
            return None

    def result_of(call: _Call[R]) -> R:
        # Working instead of waiting saves thread switches, and needs no helper to have started.
        while not call.is_done and (other := take()) is not None:
            other.run()
        return call.result()

    helpers = [_Helper(serve, name, None) for _ in range(threads - 1)]
    ahead: deque[_Call[R]] = deque()
    try:
        for helper in helpers:
            helper.try_start()
        for function in _with_error_as_last_call(calls):
            ahead.append(_Call(function))
            unstarted.put(ahead[-1])
            if len(ahead) > threads * _CALLS_AHEAD_PER_THREAD:
                yield result_of(ahead.popleft())
        while ahead:
            yield result_of(ahead.popleft())
    finally:
        while take() is not None:
            pass
        for _ in helpers:
            unstarted.put(None)
        for helper in helpers:
            helper.wait()


def _with_error_as_last_call[R](calls: Iterable[Callable[[], R]]) -> Iterator[Callable[[], R]]:
    """Delay the iterator's own error, so that it does not overtake that of an earlier call."""
    try:
        yield from calls
    except Exception as error:  # noqa: BLE001 - raised in its turn

        def fail(failure: Exception = error) -> R:
            raise failure

        yield fail


class _Call[R]:
    """A call that one thread runs, and whose result another may wait for."""

    _result: R

    def __init__(self, function: Callable[[], R]) -> None:
        self._function = function
        self._error: Exception | None = None
        self._unfinished = threading.Lock()
        self._unfinished.acquire()

    @property
    def is_done(self) -> bool:
        return not self._unfinished.locked()

    def run(self) -> None:
        try:
            self._result = self._function()
        except Exception as error:  # noqa: BLE001 - raised by ``result``
            self._error = error
        finally:
            self._unfinished.release()

    def result(self) -> R:
        with self._unfinished:
            if self._error is not None:
                raise self._error
            return self._result


class _Helper:
    """A thread of one map, which returns its place in the budget when it ends."""

    def __init__(
        self, work: Callable[[], None], name: str, budget: threading.Semaphore | None
    ) -> None:
        self._work = work
        self._budget = budget
        self._done = threading.Event()
        # Python joins other threads at exit, so a hanging store would delay Ctrl-C.
        self._thread = threading.Thread(target=self._run, daemon=True, name=name)

    def try_start(self) -> bool:
        """Start the thread, or return False if none is available."""
        if self._budget is not None and not self._budget.acquire(blocking=False):
            return False
        try:
            self._thread.start()
        except RuntimeError:  # the system's thread limit
            self._finish()
            return False
        return True

    def wait(self) -> None:
        """Wait until the thread has ended, if it has started."""
        if not self._thread.is_alive():
            return
        # The garbage collector may close an abandoned generator in this very thread, or at exit,
        # when daemon threads no longer run.
        if self._thread is threading.current_thread() or sys.is_finalizing():
            return
        # An interrupted join() can mark a running thread as ended, so wait for the event first.
        # On Windows, Ctrl-C does not interrupt a wait without a timeout.
        while not self._done.wait(_INTERRUPT_POLL_SECONDS):
            pass
        self._thread.join()

    def _run(self) -> None:
        try:
            self._work()
        finally:
            self._finish()

    def _finish(self) -> None:
        if self._budget is not None:
            self._budget.release()
        self._done.set()
