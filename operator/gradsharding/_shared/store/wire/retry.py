"""Timeouts and backoff for requests to a store."""

import random
import time
from dataclasses import dataclass
from math import inf


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Timeouts and backoff for store requests. All times are in seconds.

    Attributes:
        connect: Timeout for opening a connection.
        read: Longest silence of the store. A whole response may take longer.
        tries: Attempts per request, including the first.
        pause: Backoff before the second attempt. It doubles with each further attempt.
        max_pause: Upper limit of the backoff.
    """

    connect: float = 10.0
    read: float = 120.0
    tries: int = 6
    pause: float = 0.5
    max_pause: float = 15.0

    def longest_pause(self, failures: int) -> float:
        """Return the longest backoff after this many failed attempts."""
        return min(self.max_pause, self.pause * 2.0 ** min(failures - 1, 64))

    def wait(self, failures: int, left: float = inf, at_least: float = 0.0) -> None:
        """Sleep before the next attempt, with jitter so that clients do not retry in step.

        Args:
            failures: Failed attempts so far.
            left: Time until the caller's deadline. The sleep is never longer.
            at_least: Delay that the store requested. It is honored up to ``max_pause``.
        """
        backoff = self.longest_pause(failures) * random.uniform(0.5, 1.0)  # noqa: S311 - no secret
        time.sleep(min(left, max(backoff, min(at_least, self.max_pause))))


COORDINATOR_POLICY = RetryPolicy(connect=5.0, read=60.0, tries=5, max_pause=8.0)
"""The default of the CLI's rounds. It gives up sooner than a client does, because the round's loop
retries the whole reconciliation."""
