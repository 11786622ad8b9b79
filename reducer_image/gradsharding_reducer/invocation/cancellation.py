"""Stop a running invocation when its caller disconnects or the process receives SIGTERM."""

import threading
from collections.abc import Callable


class Cancellation:
    """A cancellation flag with callbacks.

    ``cancel`` takes locks, so call it from a thread, never from a signal handler.
    """

    def __init__(self) -> None:
        self._event = threading.Event()
        self._wakers: list[Callable[[], None]] = []

    @property
    def requested(self) -> bool:
        return self._event.is_set()

    def cancel(self) -> None:
        self._event.set()
        for wake in tuple(self._wakers):
            wake()

    def on_cancel(self, wake: Callable[[], None]) -> None:
        """Call ``wake`` on cancellation, or immediately if already cancelled."""
        self._wakers.append(wake)
        if self.requested:
            wake()

    def sleep(self, seconds: float) -> None:
        """Sleep for ``seconds`` or until cancelled."""
        self._event.wait(seconds)
