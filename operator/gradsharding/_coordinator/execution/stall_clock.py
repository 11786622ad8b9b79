"""Measure how long a round has made no progress, and how long its platform has blocked it. No I/O."""

from math import inf

from gradsharding._coordinator.execution.retries import Limits
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason.blocker import Blocker


class StallClock:
    """The two time limits on a round whose shards do not finish. All times are monotonic."""

    def __init__(self, limits: Limits, now: float) -> None:
        self.patience = limits.timeout_seconds + limits.pauses.busy
        """The seconds without progress after which the round is stuck."""
        self._pauses = limits.pauses
        self._last_progress = now
        self._last_requested = now
        self._missing = 0
        self._blocked_until = inf
        """The time at which the round fails if the platform still cannot start a function."""

    def restart(self, now: float) -> None:
        """Start both limits over, because the round has made progress."""
        self._last_progress = now
        self._blocked_until = inf

    def advance(self, now: float, missing: int, *, is_behind_others: bool) -> None:
        """Account for the time up to a reconciliation that requests ``missing`` shards."""
        elapsed = now - self._last_requested
        # A shard finished, the round was suspended, or the store was unreachable.
        if missing != self._missing or elapsed > self._pauses.outage_gap:
            self.restart(now)
        elif self._blocked_until < inf or is_behind_others:
            # Time spent blocked has its own limit, and time behind other rounds does not count.
            self._last_progress += elapsed
        self._last_requested = now
        self._missing = missing

    def is_stuck(self, now: float) -> bool:
        """Return whether the round has made no progress for too long."""
        return now - self._last_progress > self.patience

    def check_blocked(self, blocker: Blocker | None, now: float) -> RoundFailed | None:
        """Return the failure of a round whose functions have been unable to start for too long."""
        if blocker is None or not self._missing:
            self._blocked_until = inf
            return None
        limit = self._pauses.blocked
        self._blocked_until = min(self._blocked_until, now + limit)
        if now < self._blocked_until:
            return None
        message = f"no function could start for {limit:g} s: {blocker.message}"
        return RoundFailed(blocker.reason, message)

    def block_expired_between(self, start: float, end: float) -> bool:
        """Return whether the limit on being blocked ran out after ``start``, and by ``end``."""
        return start < self._blocked_until <= end
