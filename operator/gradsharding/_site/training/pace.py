"""Decide whether another step fits before a deadline, or before the global model is merged."""

import time
from collections import deque
from collections.abc import Callable
from numbers import Real

from gradsharding._shared.store.clock import monotonic_for

OVERLAP_SHARE = 0.4
"""The steps before a merge follow an outdated model. A whole round of them can ruin the accuracy."""

_LONG_ROUND_SECONDS = 120
_DISTANT_SECONDS = 7 * 24 * 3600
"""A trial without ``--deadline`` has one that is further away than this."""


def validate_overlap_share(share: object) -> None:
    """Raise ValueError unless this is a share of a round."""
    if isinstance(share, bool) or not isinstance(share, Real) or not 0 < float(share) <= 1:
        raise ValueError(f"overlap_share must be a number above 0 and at most 1, not {share!r}")


class Pace:
    """The number and durations of a site's steps, and the duration of saving its update.

    Attributes:
        saving_seconds: How long the last update took to save.
    """

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self.saving_seconds = 0.0
        self._clock = clock
        self._monotonic = monotonic_for(clock)
        self._last_step: float | None = None
        self._step_seconds = deque([0.0], maxlen=2)
        self._steps = 0
        self._previous_steps = 0
        self._round_start = self._monotonic()

    @property
    def sees_steps(self) -> bool:
        """Whether this round or the previous one had a step before its last one."""
        return max(self._steps, self._previous_steps) > 1

    def start_round(self) -> None:
        """Start counting, and keep the wait between two rounds from counting as a step."""
        self._previous_steps = self._steps
        self._steps = 0
        self._last_step = None
        self._round_start = self._monotonic()

    def record_step(self) -> None:
        """Record that a step has just ended."""
        now = self._monotonic()
        if self._last_step is not None:
            self._step_seconds.append(now - self._last_step)
        self._last_step = now
        self._steps += 1

    def would_exceed(self, share: float) -> bool:
        """Check whether one more step would exceed a share of the previous round's steps."""
        if not self._previous_steps:
            return False
        return (self._steps + 1) / self._previous_steps > share

    def seems_endless(self, deadline: float | None) -> bool:
        """Check whether the round has been trained for long, and no deadline will end it."""
        is_long = self._monotonic() - self._round_start > _LONG_ROUND_SECONDS
        return is_long and (deadline is None or deadline - self._clock() > _DISTANT_SECONDS)

    def would_miss(self, deadline: float | None) -> bool:
        """Check whether the update would be late after one more step."""
        if deadline is None:
            return False
        # The shorter of two, so that one pause for a checkpoint does not end the round early.
        step_seconds = min(self._step_seconds)
        return self._clock() + step_seconds + self.saving_seconds >= deadline
