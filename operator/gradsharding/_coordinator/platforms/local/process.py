"""Communicate with a reducer subprocess and interpret how it exited."""

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import IO, NamedTuple

from gradsharding._coordinator.platforms.base import TimedOut
from gradsharding._coordinator.platforms.local.capped import NOT_STARTED

OUT_OF_MEMORY_EXIT = 12
"""The reducer's exit status when the cap is too small for it."""


NO_MEMORY = re.compile(
    r"MemoryError|[Cc]annot allocate memory|can't start new thread|failed to map segment|bad_alloc"
    r"|Memory allocation still failed"
)
"""Out-of-memory messages from an interpreter or library that fails before the reducer runs."""


PROGRESS = re.compile(rb"progress ([0-9]{1,18})")
"""A progress line on stderr, written by a worker or with ``--progress``."""


SIGNED = re.compile(r"\?[^\s'\"]+")
"""The query of a URL, which may hold a signature."""


@dataclass(frozen=True, slots=True)
class FinishedProcess:
    """A process that has exited. ``status`` is negative for a signal."""

    pid: int
    status: int
    stdout: bytes
    stderr: str
    oom_kills: int = 0
    reached_limit: bool = False
    """Whether its own cgroup was full. Always false under RLIMIT_DATA, which never kills."""

    @property
    def killed_below_cap(self) -> bool:
        """Whether something other than its cap killed it, such as a container's memory limit."""
        return self.status == -signal.SIGKILL and not self.reached_limit

    @property
    def out_of_memory(self) -> bool:
        """Whether the kernel, the exit status or stderr indicates a lack of memory."""
        return (
            self.oom_kills > 0
            or self.status in (OUT_OF_MEMORY_EXIT, -signal.SIGKILL)
            or (self.status != 0 and NO_MEMORY.search(self.stderr) is not None)
        )


ReadCallback = Callable[[int], object]
"""Receives the number of bytes that a reducer has read so far."""


def ignore_progress(_count: int) -> None:
    """Discard a progress report."""


class TimeLimit(NamedTuple):
    """A duration, and the event loop's time at which it ends."""

    seconds: float
    deadline: float

    @classmethod
    def from_now(cls, seconds: float) -> TimeLimit:
        return cls(seconds, asyncio.get_running_loop().time() + seconds)


class Process:
    """A subprocess with three pipes. It is tied to no event loop, so it can outlive a round's.

    ``on_exit`` is called once after the process has exited. It removes the memory cap and returns
    the number of OOM kills and whether the cgroup reached its limit.
    """

    def __init__(
        self, child: subprocess.Popen[bytes], on_exit: Callable[[], tuple[int, bool]]
    ) -> None:
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stderr is not None
        self.pid = child.pid
        self._child = child
        self._on_exit = on_exit
        self._stdin = child.stdin
        self._stdout = child.stdout
        self._stderr = child.stderr
        for pipe in (self._stdin, self._stdout, self._stderr):
            os.set_blocking(pipe.fileno(), False)
        self._unsent = memoryview(b"")
        self._is_last = False
        self._output = bytearray()
        self._errors = bytearray()
        self._unfinished_error = b""
        self._on_read: ReadCallback = ignore_progress
        self._finished: FinishedProcess | None = None

    @property
    def is_running(self) -> bool:
        return self._child.poll() is None

    @property
    def stderr(self) -> str:
        """The process's log since the last ``send``, without progress lines."""
        return (self._errors + self._unfinished_error).decode(errors="replace")

    def send(self, data: bytes, on_read: ReadCallback, *, is_last: bool) -> None:
        """Queue input, which is written while awaiting output. ``is_last`` then closes stdin."""
        self._unsent = memoryview(data)
        self._is_last = is_last
        self._on_read = on_read
        self._errors.clear()
        self._write()

    async def read_line(self) -> bytes | None:
        """Return the next line of stdout, or None if the process exits first."""
        await self._transfer(lambda: b"\n" in self._output)
        if b"\n" not in self._output:
            await self.wait()
            return None
        line, _, self._output = self._output.partition(b"\n")
        return bytes(line)

    async def wait(self) -> None:
        """Wait for the process to exit."""
        await self._transfer(lambda: False)
        while self.is_running:  # noqa: ASYNC110 - the pipes close just before the exit
            await asyncio.sleep(0.001)

    @contextlib.asynccontextmanager
    async def supervised(self, limit: TimeLimit, stop_seconds: float) -> AsyncIterator[None]:
        """End the process if the block fails or exceeds the limit, which raises TimedOut.

        On cancellation, the process gets SIGTERM and ``stop_seconds`` to exit.
        """
        try:
            try:
                async with asyncio.timeout_at(limit.deadline):
                    yield
            except TimeoutError:
                message = f"no response within {limit.seconds:g} seconds"
                raise TimedOut(message, f"pid {self.pid}") from None
            except asyncio.CancelledError:
                self._child.terminate()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(stop_seconds):
                        await self.wait()
                raise
        except BaseException:
            self.end()
            raise

    def end(self) -> FinishedProcess:
        """Kill the process if it still runs, and release its resources. Idempotent."""
        if self._finished is None:
            self._child.kill()
            status = self._child.wait()
            for pipe in (self._stdin, self._stdout, self._stderr):
                pipe.close()
            self._finished = FinishedProcess(
                self.pid, status, bytes(self._output), self.stderr, *self._on_exit()
            )
        return self._finished

    async def _transfer(self, is_done: Callable[[], bool]) -> None:
        """Move data through the pipes until ``is_done``, or until the process closes them."""
        loop = asyncio.get_running_loop()
        while not is_done() and not (self._stdout.closed and self._stderr.closed):
            readers = [pipe.fileno() for pipe in (self._stdout, self._stderr) if not pipe.closed]
            writers = [self._stdin.fileno()] if self._unsent else []
            ready = asyncio.Event()
            for descriptor in readers:
                loop.add_reader(descriptor, ready.set)
            for descriptor in writers:
                loop.add_writer(descriptor, ready.set)
            try:
                await ready.wait()
            finally:
                for descriptor in readers:
                    loop.remove_reader(descriptor)
                for descriptor in writers:
                    loop.remove_writer(descriptor)
            self._write()
            self._output += _read(self._stdout)
            self._log(_read(self._stderr))

    def _write(self) -> None:
        try:
            if self._unsent:
                self._unsent = self._unsent[os.write(self._stdin.fileno(), self._unsent) :]
        except BlockingIOError:
            return
        except BrokenPipeError:  # the process may exit before it has read everything
            self._unsent = memoryview(b"")
        if self._is_last and not self._unsent:
            self._stdin.close()

    def _log(self, chunk: bytes) -> None:
        """Report the progress lines of stderr, and keep the rest."""
        *lines, self._unfinished_error = (self._unfinished_error + chunk).split(b"\n")
        for line in lines:
            if progress := PROGRESS.fullmatch(line):
                self._on_read(int(progress[1]))
            else:
                self._errors += line + b"\n"


def _read(pipe: IO[bytes]) -> bytes:
    """Return the bytes that are available, and close the pipe at its end."""
    if pipe.closed:
        return b""
    try:
        chunk = os.read(pipe.fileno(), 1 << 16)
    except BlockingIOError:
        return b""
    if not chunk:
        pipe.close()
    return chunk


def failure_message(ended: FinishedProcess) -> str:
    """Return the process's own error message, with URL queries redacted."""
    line = ended.stderr.strip().rpartition("\n")[2]
    with contextlib.suppress(ValueError, TypeError, KeyError):
        line = str(json.loads(line)["error"])
    line = SIGNED.sub("?...", line[:500])
    if ended.status == NOT_STARTED:
        return line
    ending = f"signal {-ended.status}" if ended.status < 0 else f"exit status {ended.status}"
    return f"{line or 'the reducer exited without an error message'} ({ending})"
