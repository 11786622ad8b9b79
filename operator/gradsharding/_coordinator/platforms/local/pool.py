"""Keep reducer processes between invocations, since starting one costs more than a small shard.

``gradsharding_reducer.entrypoints.worker`` describes the protocol.

Reducers are not forked from one process: that would charge shared pages to the parent's cgroup, and
loosen the cap.
"""

import sys
from dataclasses import dataclass
from typing import Self

from gradsharding._coordinator.platforms.local.launcher import Launcher, Sandbox
from gradsharding._coordinator.platforms.local.process import Process, TimeLimit

REDUCER = (sys.executable, "-I", "-m", "gradsharding_reducer")
"""``-I`` keeps PYTHON* variables and the working directory from affecting which code runs."""

IDLE_SECONDS = 300.0


@dataclass(slots=True)
class Worker:
    """A reducer process that runs one task at a time."""

    process: Process
    sandbox: Sandbox
    is_ready: bool = False
    """Whether it has finished its imports."""
    was_idle: bool = False
    """Whether it has waited in the pool. If so, its exit says nothing about the next task."""


class ReducerPool:
    """Idle reducers, which consecutive rounds can share even if each has its own event loop.

    Use it from one thread, which must outlive the reducers, and close it at the end. A reducer
    exits by itself after ``idle_seconds`` without a task.
    """

    def __init__(
        self, launcher: Launcher | None = None, idle_seconds: float = IDLE_SECONDS
    ) -> None:
        self.launcher = launcher or Launcher()
        self.untouched: dict[int, int] = {}
        """The bytes that a reducer reserves but never touches, by the cap that it started under."""
        self._command = (*REDUCER, "--worker", str(idle_seconds))
        self._idle: list[Worker] = []
        """The most recently used reducer is last, so that surplus ones reach their idle limit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def fill(self, sandbox: Sandbox, count: int) -> None:
        """Start reducers until ``count`` are idle. Raises Throttled or FunctionFailed."""
        self._prune(sandbox)
        while len(self._idle) < count:
            self._idle.insert(0, self._start(sandbox, was_idle=True))

    async def take(self, sandbox: Sandbox, limit: TimeLimit) -> Worker:
        """Return an idle reducer or a new one. If it is not ready, it failed to start.

        Raises TimedOut, Throttled or FunctionFailed.
        """
        while True:
            self._prune(sandbox)
            worker = self._idle.pop() if self._idle else self._start(sandbox, was_idle=False)
            async with worker.process.supervised(limit, stop_seconds=0.0):
                # A site's startup hooks may print other lines first.
                while (
                    not worker.is_ready and (line := await worker.process.read_line()) is not None
                ):
                    worker.is_ready = line.endswith(b"ready")
            if worker.is_ready or not worker.was_idle:
                return worker
            worker.process.end()

    def put(self, worker: Worker) -> None:
        """Keep a reducer for a later task."""
        worker.was_idle = True
        self._idle.append(worker)

    def close(self) -> None:
        """End the idle reducers and remove their cgroups. The pool remains usable."""
        while self._idle:
            self._idle.pop().process.end()
        self.launcher.close()

    def _start(self, sandbox: Sandbox, *, was_idle: bool) -> Worker:
        return Worker(self.launcher.start(self._command, sandbox), sandbox, was_idle=was_idle)

    def _prune(self, sandbox: Sandbox) -> None:
        """Drop the reducers that have exited or were started with other settings."""
        for worker in tuple(self._idle):
            if worker.sandbox != sandbox or not worker.process.is_running:
                self._idle.remove(worker)
                worker.process.end()
