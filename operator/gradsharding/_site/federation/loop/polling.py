"""Read a series' pointer, and decide when to read it again."""

from __future__ import annotations

import time
from math import inf
from typing import TYPE_CHECKING

from gradsharding._site.federation.errors import TooLate
from gradsharding._site.transport.connection.waiting import (
    Pause,
    PollSchedule,
    TrainingSchedule,
    Waiting,
    sleep_through,
)
from gradsharding.api.pointer import Pointer

if TYPE_CHECKING:
    from gradsharding._site.federation.access.base import SeriesAccess
    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding._site.transport.connection.waiting import Tell


class PointerReader:
    """Reads the pointer for every step of one site.

    Attributes:
        latest: The last pointer that any step read.
        schedule: The pauses between reads while the site waits.
    """

    def __init__(self, access: SeriesAccess, last_wait: LastWait, *, is_secure: bool) -> None:
        self._access = access
        self._last_wait = last_wait
        self.latest: Pointer | None = None
        self.schedule = PollSchedule(time.monotonic, is_secure=is_secure)
        self._training = TrainingSchedule(time.monotonic)
        self._is_closed = False

    @property
    def is_evaluator(self) -> bool:
        """Whether this member has the role Evaluator, as of the last read."""
        return self.latest is not None and self._access.is_evaluator(self.latest)

    def read(self, until: float = inf) -> Pointer | None:
        """Read the pointer once. No retry starts after ``until``."""
        self.check_open()
        self.latest = self._access.read_pointer(until)
        return self.latest

    def begin_training(self) -> None:
        """Restart the pauses of ``read_if_due``, which grow during a round."""
        self._training = TrainingSchedule(time.monotonic)

    def read_if_due(self, poll_seconds: float) -> Pointer | None:
        """Return the last pointer, after reading it again if a training site's pause is over."""
        self.check_open()
        deadline = None if self.latest is None else self.latest.deadline
        if self._training.take_read(poll_seconds, self._access.estimate.seconds_past(deadline)):
            return self.read(until=time.monotonic())
        self._access.check_membership(until=time.monotonic())
        return self.latest

    def await_access(self, tell: Tell, wait_for_turn: bool = True) -> Pointer:
        """Wait for a pointer that the access covers. Unlike ``wait``, this enters no round."""

        def look(until: float) -> Pointer | Pause:
            pointer = self.read(until)
            if pointer is not None and (pointer.has_ended or self._access.covers(pointer)):
                return pointer
            if pointer is not None and pointer.rests(self._access.client):
                not_sampled = f"{self._access.client} is not sampled for round {pointer.round}"
                if not wait_for_turn:
                    raise TooLate(f"{not_sampled}: wait for its next round")
                self._last_wait.report(not_sampled, tell)
                return Pause(not_sampled)
            return Pause("the access document is for another round than the pointer")

        poll_seconds = self._last_wait.poll_seconds
        waiting = Waiting(look, inf, poll_seconds, tell, reached=True, schedule=self.schedule)
        return sleep_through(waiting)

    def close(self) -> None:
        """Reject further reads."""
        self._is_closed = True

    def check_open(self) -> None:
        """Raise ValueError after ``close``."""
        if self._is_closed:
            raise ValueError("this Federation is closed: create another one")
