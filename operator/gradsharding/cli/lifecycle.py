"""Stop a command cleanly on the first Ctrl-C."""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, NoReturn

from gradsharding.cli.exits import INTERRUPTED, Interrupted
from gradsharding.cli.ui.terminal import print_message

SIGNALS = tuple(
    getattr(signal, name)
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")
    if hasattr(signal, name)
)
"""Windows has no SIGHUP, and only Windows has SIGBREAK (Ctrl-Break)."""
_SHOW_CURSOR = b"\x1b[?25h\n"


class Interrupts:
    """Handle Ctrl-C, SIGTERM and terminal hangup while a command runs.

    The first signal raises ``Interrupted(advice)`` in the main thread. A second one exits at once.
    """

    def __init__(self, advice: str = "") -> None:
        self._is_stopping = False
        self._advice = advice
        self._act: Callable[[], object] = self._raise

    def handle(self, number: int, _frame: FrameType | None) -> None:
        """Handle a signal."""
        if self._is_stopping and number == getattr(signal, "SIGHUP", None):
            return  # A closing terminal and its shell both send SIGHUP.
        if self._is_stopping:
            # Progress bars hide the cursor. Reducers and servers exit with this process.
            if os.isatty(2):
                os.write(2, _SHOW_CURSOR)
            os._exit(INTERRUPTED)
        self._is_stopping = True
        self._act()

    def run[T](self, work: Coroutine[Any, Any, T], advice: str) -> T:
        """Run ``work`` in a new event loop.

        A signal cancels ``work``, waits for it to finish and raises ``Interrupted(advice)``.
        """

        async def supervised() -> T:
            loop = asyncio.get_running_loop()
            task = asyncio.ensure_future(work)

            def stop() -> None:
                task.cancel()
                print_message("stopping; press Ctrl-C again to quit immediately")

            # A handler from loop.add_signal_handler would be removed with the coroutine, before
            # the loop has joined its threads.
            self._act = lambda: loop.call_soon_threadsafe(stop)
            return await task

        try:
            return asyncio.run(supervised())
        except asyncio.CancelledError:
            raise Interrupted(advice or self._advice) from None
        finally:
            self._act = self._raise

    def _raise(self) -> NoReturn:
        raise Interrupted(self._advice)


@contextmanager
def handle_interrupts(advice: str = "") -> Iterator[Interrupts]:
    """Install the signal handlers for the duration of a command.

    ``advice`` is shown after an interrupt. Omit it for commands that change nothing.
    """
    interrupts = Interrupts(advice)
    # Signals that are already ignored, for example under nohup, stay ignored.
    previous = {number: signal.getsignal(number) for number in SIGNALS}
    caught = [number for number in SIGNALS if previous[number] is not signal.SIG_IGN]
    for number in caught:
        signal.signal(number, interrupts.handle)
    try:
        yield interrupts
    finally:
        for number in caught:
            signal.signal(number, previous[number])
