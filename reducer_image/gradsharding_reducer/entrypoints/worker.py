"""The warm subprocess entry point: ``python -m gradsharding_reducer --worker IDLE_SECONDS``.

The worker runs one task after another. It writes the line ``ready`` to stdout after its imports.
For each task, it reads a line with the task's length, writes ``accepted``, reads the task and
writes the result as one line. If the worker exits before ``accepted``, the task has not started.

Progress, errors and exit codes are those of ``entrypoints.pipe``, and any error ends the worker.
It also exits at the end of its input, on SIGTERM, and after IDLE_SECONDS without a task.
"""

import gc
import os
import select
import sys
import threading
import time

from gradsharding_reducer.entrypoints.incoming import (
    on_sigterm,
    progress_reporter,
    read_task,
    reserve_stdout,
)
from gradsharding_reducer.invocation import peak_rss, small_threads
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce

MAX_RETAINED_BYTES = 6 << 20
"""Memory that earlier tasks may leave behind, such as the TLS context and a fragmented heap.

It counts toward the next task's cap, so a worker that retains more exits and is replaced.
"""

MAX_RESERVED_BYTES = 16 << 20
"""The same for RLIMIT_DATA, which also counts the cached thread stacks and heaps that the next
task reuses."""

_PARENT_POLL_SECONDS = 0.2


class _Worker:
    def __init__(self) -> None:
        self._allowed = AllowedOrigins.from_environment(os.environ, use_proxies=True)
        self._cancellation = Cancellation()
        self._busy = threading.Lock()
        self._responses = reserve_stdout()

    def respond(self, line: bytes) -> None:
        """Write one line of the protocol."""
        self._responses.write(line.rstrip(b"\n") + b"\n")
        self._responses.flush()

    def stop(self) -> None:
        """Cancel the running task, wait until its result is written, and exit."""
        self._cancellation.cancel()
        with self._busy:
            os._exit(0)

    def run(self, length: int) -> None:
        """Read a task of ``length`` bytes, run it and write its result."""
        # An error leaves the lock held, so that ``stop`` cannot replace its exit status with 0.
        self._busy.acquire()
        peak_rss.reset()
        self.respond(b"accepted")
        task = read_task(sys.stdin.buffer.read(length))
        result = reduce(task, self._allowed, self._cancellation, progress=progress_reporter())
        self.respond(result.to_json())
        self._busy.release()
        self._cancellation = Cancellation()  # the used one refers to the task's buffers


def serve(idle_seconds: float) -> None:
    """Run tasks until the worker should exit. Raises the error of a task that has no result."""
    import ctypes  # the one-shot entry point also runs on builds of Python without it
    import resource

    worker = _Worker()
    on_sigterm(worker.stop)
    if sys.platform == "darwin":
        _exit_with_parent()
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
    is_rlimited = resource.getrlimit(resource.RLIMIT_DATA)[0] != resource.RLIM_INFINITY
    max_resident = peak_rss.anonymous() + MAX_RETAINED_BYTES
    max_reserved = peak_rss.reserved() + MAX_RESERVED_BYTES
    worker.respond(b"ready")
    while select.select([sys.stdin], [], [], idle_seconds)[0]:
        length = sys.stdin.buffer.readline()
        if not length:
            return
        worker.run(int(length))
        gc.collect()  # reference cycles hold the task's buffers
        if trim is not None:
            trim(0)
        if peak_rss.anonymous() > max_resident or (
            is_rlimited and peak_rss.reserved() > max_reserved
        ):
            return


def _exit_with_parent() -> None:
    """Exit when the parent dies, even during a task. On Linux, the kernel sees to that.

    A parent that is already dead has sent no task, so the end of the input ends the worker.
    """
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_PARENT_POLL_SECONDS)
        os._exit(1)

    small_threads.start([threading.Thread(target=watch, daemon=True, name="parent")])
