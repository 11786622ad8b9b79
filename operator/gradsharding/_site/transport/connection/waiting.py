"""Schedule a site's reads of the pointer, and wait for a round through store outages."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING

from gradsharding._shared.store.wire.polling import QUICKEST_SECONDS, quick_pause
from gradsharding.errors import StoreError, StoreNotWritable, StoreUnreachable

if TYPE_CHECKING:
    from gradsharding.api.pointer import Pointer

log = logging.getLogger("gradsharding.client")

Tell = Callable[[str], object]

_READS_PER_SECOND = 500
"""The rate that the quick polls of all sites together stay below."""
_MAX_SPEEDUP = 100
"""The maximum ratio of the longest pause to the shortest, since long pauses aim to save requests."""
_APPROACH = 3
"""While the next round is not yet due, a pause is the remaining time divided by this."""
_IDLE_SECONDS = 300.0
_IDLE_FACTOR = 1.25
"""After ``_IDLE_SECONDS`` a default interval grows by this factor, which pays for the quick polls."""
_IDLE_RATIO = 600
"""Later, it is the idle time divided by this."""
_MAX_IDLE_PAUSE = 10.0
"""A site may start the round after a long wait this late, and still has to meet its deadline."""
_UPLOADED_RATIO = 1000
_CHANGED_RATIO = 15000
"""A pause is at least the site's work on the round divided by these: after its upload, and once the
pointer has changed. A long round gains nothing from the quickest polls."""
_TRAINING_RATIO = 3
"""While a site trains, a default interval is the time since it began divided by this."""
_MAX_TRAINING_PAUSE = 30.0
_FIRST_WRITE_PAUSE = 1.0
_MAX_WRITE_PAUSE = 30.0


class DefaultInterval(float):
    """A ``poll_seconds`` that the user did not choose, and that a long wait may thus exceed."""


POLL_SECONDS = DefaultInterval(2.0)
JOIN_POLL_SECONDS = DefaultInterval(1.0)


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a site has nothing to do yet."""

    reason: str


def idle_pause(poll_seconds: float, idle_seconds: float, *, is_secure: bool = False) -> float:
    """Return the longest pause of a waiting site that has seen no change for ``idle_seconds``."""
    if idle_seconds <= _IDLE_SECONDS or not isinstance(poll_seconds, DefaultInterval):
        return poll_seconds
    pause = poll_seconds * _IDLE_FACTOR
    if is_secure:  # a site that is late for the first phase misses the whole round
        return pause
    return max(pause, min(idle_seconds / _IDLE_RATIO, _MAX_IDLE_PAUSE))


class TrainingSchedule:
    """A site's schedule of pointer reads while it works on one round.

    Such a read only saves the rest of a training that can no longer count. Reads therefore become
    rare, and frequent again at the deadline, when the round is likely to close.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._begun = clock()
        self._last_read = self._begun

    def take_read(self, poll_seconds: float, past_deadline: float = -inf) -> bool:
        """Return whether to read now. The caller asks every ``poll_seconds``.

        ``past_deadline`` is the seconds since the round's deadline, and negative before it.
        """
        if not isinstance(poll_seconds, DefaultInterval):
            return True
        now = self._clock()
        event = self._begun
        if past_deadline >= 0:
            event = max(event, now - past_deadline)
        pause = min((self._last_read - event) / _TRAINING_RATIO, _MAX_TRAINING_PAUSE)
        if now < self._last_read + pause:
            return False
        self._last_read = now
        return True


class PollSchedule:
    """A site's schedule of pointer reads: frequent while the next round is due, otherwise rare.

    It is due after this site's upload, after a change of the pointer, and when the previous wait
    had ended, but not while this wait is shorter than both of the previous two. The schedule
    outlasts a ``wait``, so short timeouts do not restart the quick polls.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, *, is_secure: bool = False
    ) -> None:
        self._clock = clock
        self._is_secure = is_secure
        self._begun = clock()
        """When the last wait ended."""
        self._worked = 0.0
        """The seconds from then to the upload."""
        self._quickest = 0.0
        self._event = self._uploaded = -inf
        self._expected: float | None = None
        self._earliest = 0.0
        """The shorter of the last two waits, so that one slow round does not delay the next."""
        self._sites = 1

    def record_upload(self) -> None:
        """Start the wait for the round after the one that has this site's update."""
        self._event = self._uploaded = self._clock()
        self._worked = self._uploaded - self._begun
        self._quickest = self._worked / _UPLOADED_RATIO

    def record_change(self) -> None:
        """Record that the pointer has changed."""
        self._event = self._clock()
        self._quickest = self._worked / _CHANGED_RATIO

    def record_round(self, sites: int) -> None:
        """End a wait with a round in which about this many sites take part."""
        if self._uploaded > -inf:
            waited = self._clock() - self._uploaded
            self._earliest = min(waited, self._expected or 0.0)
            self._expected = waited
        self._uploaded = -inf
        self._begun = self._clock()
        self._sites = sites

    def pause(self, longest: float, took: float) -> float:
        """Return the seconds to sleep after a read that ``took`` this long."""
        now = self._clock()
        idle_seconds = now - max(self._event, self._begun)
        longest = idle_pause(longest, idle_seconds, is_secure=self._is_secure)
        waited = now - self._uploaded
        quick = quick_pause(now - self._event, waited, self._expected)
        quick = max(quick, (self._earliest - waited) / _APPROACH, self._quickest)
        shortest = max(QUICKEST_SECONDS, longest / _MAX_SPEEDUP, self._sites / _READS_PER_SECOND)
        return float(min(longest, max(quick, shortest, took)))


def warn(message: str) -> None:
    """Log a warning, which goes to standard error unless logging is configured."""
    logging.getLogger("gradsharding.client.waiting").warning(message)  # users configure this name


class Waiting:
    """The state of one wait for a round. The caller sleeps, so threads and asyncio can share this.

    ``request`` receives the deadline as a time of ``time.monotonic``, and returns the pointer or a
    ``Pause``.

    Outages are retried, and reported to ``tell`` once each. The exception is a wait without a
    timeout for a store that was never ``reached``, whose endpoint is probably wrong.
    """

    def __init__(
        self,
        request: Callable[[float], Pointer | Pause],
        timeout_seconds: float,
        poll_seconds: float,
        tell: Tell,
        *,
        reached: bool,
        schedule: PollSchedule,
    ) -> None:
        self._read_pointer = request
        self._notify = tell
        self._timeout = timeout_seconds
        self._poll = poll_seconds
        self._schedule = schedule
        self._deadline = time.monotonic() + timeout_seconds
        self._retries_outages = reached or timeout_seconds != float("inf")
        self._is_unreachable = False
        self._last_pause: Pause | None = None

    def look(self) -> Pointer | float:
        """Poll once. Returns the pointer, or the seconds to sleep before the next poll.

        Raises:
            TimeoutError: No round accepted updates in time.
            StoreUnreachable: The outage is not retried, or lasted until the deadline.
        """
        begun = time.monotonic()
        try:
            found = self._read_pointer(self._deadline)
        except StoreUnreachable as error:
            left = self._deadline - time.monotonic()
            if left <= 0 or not self._retries_outages:
                raise
            if not self._is_unreachable:
                self._notify(_outage_message(error))
            self._is_unreachable = True
            return min(float(self._poll), left)
        self._is_unreachable = False
        self._retries_outages = True
        if not isinstance(found, Pause):
            return found
        if found != self._last_pause:
            log.info("waiting: %s", found.reason)
            self._last_pause = found
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError(
                f"no round accepted updates within {self._timeout:g} s: {found.reason}"
            )
        return min(self._schedule.pause(self._poll, time.monotonic() - begun), left)


class WriteBackoff:
    """The pauses between writes that a full or read-only store rejects, for up to ``seconds``.

    They grow, because each attempt may encode and send a whole update.
    """

    def __init__(self, seconds: float = inf) -> None:
        self._until = time.monotonic() + seconds
        self._pause = _FIRST_WRITE_PAUSE

    def after(self, error: StoreNotWritable) -> float:
        """Return the seconds to sleep, or raise ``error`` if the time is up."""
        left = self._until - time.monotonic()
        if left <= 0:
            raise error
        pause = min(self._pause, left)
        self._pause = min(2 * self._pause, _MAX_WRITE_PAUSE)
        return pause


def retry_until_reachable[T](
    request: Callable[[], T], tell: Tell, pause_seconds: float = 5.0, *, write_seconds: float = inf
) -> T:
    """Call ``request`` until the store is reachable, and report each kind of cause once.

    A full or read-only store is retried too, for ``write_seconds``.
    """
    reported: set[type] = set()
    backoff = WriteBackoff(write_seconds)
    while True:
        try:
            return request()
        except (StoreUnreachable, StoreNotWritable) as error:
            pause = backoff.after(error) if isinstance(error, StoreNotWritable) else pause_seconds
            if type(error) not in reported:
                tell(_outage_message(error))
            reported.add(type(error))
        time.sleep(pause)


def _outage_message(error: StoreError) -> str:
    return f"waiting for the store: {error}"


def sleep_through(waiting: Waiting) -> Pointer:
    """Block until the wait has found its pointer."""
    while isinstance(found := waiting.look(), float):
        time.sleep(found)
    return found
