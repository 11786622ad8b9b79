"""Start Kopf's loop once the Kubernetes API is usable, and restart it when it fails.

A Kopf watch ends permanently when the API rejects it, for example while the CRD is replaced, and
so does a daemon whose patch is rejected. Kopf exits a few seconds after the former and never after
the latter. A new loop in the same process fixes both, and rounds resume from the store.

Kopf can also hang on shutdown. It closes its session and then cancels each watch once; a watch
that is waiting for a new login at that moment swallows the cancellation.
"""

import asyncio
import logging
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from gradsharding.kube.runtime.availability import Availability
from gradsharding.kube.runtime.timing import OperatorTiming, Sleep

log = logging.getLogger(__name__)

# Kopf's task names are not part of its API, so pyproject.toml bounds its version.
WATCH = "watcher for "
"""The prefix of the Kopf tasks that each watch one kind, in one namespace or the whole cluster."""
STOP_FLAG_TASK = "stop-flag checker"
"""The Kopf task that ends first on shutdown, whether by flag or by signal."""


class Supervisor:
    """Run and restart Kopf's loop until stopped.

    ``loop(stop_flag)`` runs Kopf until the flag is set. ``watches`` is the expected number of
    watches. ``reconcile_age`` returns the longest time that a running round has gone unreconciled.
    """

    def __init__(
        self,
        availability: Availability,
        loop: Callable[[asyncio.Event], Awaitable[None]],
        watches: int,
        reconcile_age: Callable[[], float],
        timing: OperatorTiming | None = None,
        sleep: Sleep = asyncio.sleep,
    ) -> None:
        self._availability = availability
        self._loop = loop
        self._watches = watches
        self._reconcile_age = reconcile_age
        self._timing = timing or OperatorTiming()
        self._sleep = sleep
        self._shutdown = asyncio.Event()
        """Set when the process should exit."""
        self.is_loop_running = False
        """Whether Kopf's loop is running."""

    @property
    def problem(self) -> str:
        """The reason why rounds are not being reconciled, or an empty string."""
        if self._availability.problem is not None:
            return f"waiting: {self._availability.problem.message}"
        return "" if self.is_loop_running else "starting"

    async def run(self, stop_flag: Any = None) -> None:
        """Run until a signal arrives or ``stop_flag`` (an asyncio or threading event) is set.

        Errors that do not come from the Kubernetes API propagate.
        """
        following = asyncio.create_task(self._follow(stop_flag))
        try:
            while await self._until_available():
                await self._run_loop()
        finally:
            following.cancel()

    def stop(self) -> None:
        """Request shutdown, as a signal does."""
        self._shutdown.set()

    async def _follow(self, stop_flag: Any) -> None:
        while stop_flag is not None and not stop_flag.is_set():  # noqa: ASYNC110 - it may be an event of another thread
            await asyncio.sleep(self._timing.flag)
        if stop_flag is not None:
            self.stop()

    async def _until_available(self) -> bool:
        """Wait for the Kubernetes API; return False if shutdown is requested first."""
        self._take_signals()
        waiting = asyncio.create_task(self._availability.wait())
        stopping = asyncio.create_task(self._shutdown.wait())
        try:
            await asyncio.wait((waiting, stopping), return_when=asyncio.FIRST_COMPLETED)
            if self._shutdown.is_set():
                return False
            waiting.result()
            return True
        finally:
            for task in (waiting, stopping):
                task.cancel()
                with suppress(asyncio.CancelledError, Exception):
                    await task

    def _take_signals(self) -> None:
        """Take back the signal handlers, which Kopf replaces and then ignores after it exits."""
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, self.stop)

    async def _run_loop(self) -> None:
        """Run Kopf's loop once."""
        stop_loop = asyncio.Event()
        restart = asyncio.Event()
        background = [
            asyncio.create_task(work)
            for work in (
                self._forward_shutdown(stop_loop),
                self._monitor(stop_loop, restart),
                self._cancel_stuck_watches(),
            )
        ]
        self.is_loop_running = True
        try:
            with _reporting_failed_attempts(self._availability.record_failed_attempt):
                await self._loop(stop_loop)
        except Exception as error:
            if not self._availability.record_error(error):
                raise
        else:
            if not restart.is_set():
                self.stop()  # Kopf consumed a signal
        finally:
            self.is_loop_running = False
            for task in background:
                task.cancel()

    async def _forward_shutdown(self, stop_loop: asyncio.Event) -> None:
        await self._shutdown.wait()
        stop_loop.set()

    async def _cancel_stuck_watches(self) -> None:
        """Cancel watches that outlive their loop, because Kopf would wait for them forever."""
        ended = False
        while True:
            await self._sleep(self._timing.ending)
            had_time = ended
            ended = not find_tasks(STOP_FLAG_TASK)
            if ended and had_time:
                for watch in find_tasks(WATCH):
                    watch.cancel()

    async def _monitor(self, stop_loop: asyncio.Event, restart: asyncio.Event) -> None:
        """Request a restart if the loop loses a watch or a round while the API is usable."""
        missing_watch_polls = 0
        while True:
            await self._sleep(self._timing.poll)
            if not await self._availability.poll():
                continue
            missing_watch_polls = (
                missing_watch_polls + 1 if len(find_tasks(WATCH)) < self._watches else 0
            )
            if missing_watch_polls >= 2:  # a single poll can coincide with Kopf's startup
                why = "a watch has ended"
            elif self._reconcile_age() > self._timing.reconcile_age:
                why = "a running round is not being reconciled"
            else:
                continue
            log.warning("restarting the operator's loop: %s", why)
            restart.set()
            self._take_signals()
            stop_loop.set()
            return


def find_tasks(name: str) -> list[asyncio.Task[Any]]:
    """Find Kopf's tasks by name prefix; Kopf does not report when one dies."""
    return [task for task in asyncio.all_tasks() if task.get_name().startswith(name)]


@contextmanager
def _reporting_failed_attempts(report: Callable[[BaseException], None]) -> Iterator[None]:
    """Pass the error of each request that Kopf retries to ``report``.

    Kopf has no hook for these errors, but it logs each one while it is handling the exception.
    """

    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            error = sys.exc_info()[1]
            if error is not None and str(record.msg).startswith("Request attempt"):
                report(error)

    listener = Listener(logging.ERROR)
    kopf_log = logging.getLogger("kopf")
    kopf_log.addHandler(listener)
    try:
        yield
    finally:
        kopf_log.removeHandler(listener)


class EndlessBackoff:
    """Yield retry delays forever, because Kopf never restarts a task that has given up.

    ``on_retry`` is called at each retry with the delay that would follow another failure.
    """

    def __init__(
        self,
        pause: Callable[[int], float],
        on_retry: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        self._pause = pause
        self._on_retry = on_retry

    def __iter__(self) -> Any:
        failures = 0
        while True:
            failures += 1
            seconds = self._pause(failures)
            if failures > 1:  # Kopf fetches the first delay before any failure
                self._on_retry(seconds)
            yield seconds
