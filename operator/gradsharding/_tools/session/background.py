"""Run a coroutine from blocking code, even if the calling thread has a running event loop."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

_POLL_SECONDS = 0.1
"""A signal that another thread receives does not wake the caller, so its wait has a timeout."""


class BackgroundLoop:
    """Runs one coroutine on a private event loop and thread, and callbacks on the calling thread.

    A slow callback therefore cannot stall the round, and KeyboardInterrupt cannot be raised in
    the middle of its cleanup.
    """

    def __init__(self) -> None:
        self._callbacks: SimpleQueue[Callable[[], object] | None] = SimpleQueue()

    def relay[T](self, callback: Callable[[T], object] | None) -> Callable[[T], None]:
        """Wrap a callback so that calls from the coroutine are executed on the calling thread."""
        if callback is None:
            return lambda _value: None
        return lambda value: self._callbacks.put(partial(callback, value))

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Return the coroutine's result.

        If the caller is interrupted or a callback raises, cancel the coroutine, wait for its
        cleanup, and re-raise. A second interrupt ends that wait; the cleanup continues.
        """
        loop = asyncio.new_event_loop()
        task = loop.create_task(work)

        def serve() -> None:
            try:
                with asyncio.Runner(loop_factory=lambda: loop) as runner:
                    runner.run(asyncio.wait([task]))
            finally:
                self._callbacks.put(None)

        thread = threading.Thread(target=serve, name="gradsharding-sdk", daemon=True)
        try:
            thread.start()
            self._run_callbacks()
        except BaseException:
            with suppress(RuntimeError):  # the loop is already closed
                loop.call_soon_threadsafe(task.cancel)
            if thread.is_alive():
                thread.join()
            if task.done() and not task.cancelled():
                task.exception()  # superseded; retrieve it so that asyncio does not log it
            raise
        thread.join()
        return task.result()

    def _run_callbacks(self) -> None:
        # Under asyncio.run, Ctrl-C cancels the calling task instead of raising KeyboardInterrupt.
        cancellations = pending_cancellations()
        while pending_cancellations() <= cancellations:
            try:
                callback = self._callbacks.get(timeout=_POLL_SECONDS)
            except Empty:
                continue
            if callback is None:
                return
            callback()
        raise asyncio.CancelledError


def pending_cancellations() -> int:
    """Count the pending cancellation requests of the calling task, if there is one."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return 0
    return 0 if task is None else task.cancelling()
