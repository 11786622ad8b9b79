"""Run rank 0's steps with the store in a thread, and watch the round while there is none to run."""

from __future__ import annotations

import queue
import threading
from typing import TYPE_CHECKING, Any

from gradsharding._site.in_process.messages import tell
from gradsharding._site.transport.connection.waiting import POLL_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from gradsharding._site.in_process.participant import Participant

    Step = Callable[[Participant], Any]

_STOP_SECONDS = 20.0


class Interrupted(Exception):
    """The program has to stop, so every rank has left a wait. The site still has to be closed."""


class Exchange:
    """The thread that owns a participant. It runs steps in order, and ends with the first error."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._steps: queue.SimpleQueue[Step | None] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._pending = 0
        self._result: Any = None
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="gradsharding-site", daemon=True)
        self._thread.start()

    @property
    def is_round_over(self) -> bool:
        """Whether the last fetched round no longer accepts an update."""
        return self._participant.is_round_over

    @property
    def result(self) -> Any:
        """What the last finished step returned."""
        return self._result

    def start(self, step: Step) -> None:
        """Run a step after those that were started before."""
        with self._changed:
            self._pending += 1
        self._steps.put(step)

    def wait(self, seconds: float, *, but_last: int = 0) -> bool:
        """Wait for the steps, except the ``but_last`` latest, and return whether they have finished.

        Raises the error of a step, or of watching the round.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._error or self._pending <= but_last, seconds)
            if self._error is not None:
                raise self._error
            return self._pending <= but_last

    def close(self) -> None:
        """Abandon all steps, and wait for the thread to close the participant."""
        self._participant.stop()
        self._steps.put(None)
        self._thread.join(_STOP_SECONDS)
        if self._thread.is_alive():
            tell("a request to the store is still running, and will end in the background")

    def _run(self) -> None:
        try:
            while (step := self._next_step()) is not None:
                result = step(self._participant)
                with self._changed:
                    self._result = result
                    self._pending -= 1
                    self._changed.notify_all()
        except BaseException as error:  # noqa: BLE001 - raised by ``wait``
            with self._changed:
                self._error = error
                self._changed.notify_all()
            # The ranks may be using the files, so those stay until ``close``.
            self._participant.stop()
            while self._steps.get() is not None:
                pass
        finally:
            self._participant.close()

    def _next_step(self) -> Step | None:
        while True:
            try:
                return self._steps.get(timeout=POLL_SECONDS)
            except queue.Empty:
                pass
            self._participant.watch()
