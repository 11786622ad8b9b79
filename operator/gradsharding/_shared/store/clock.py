"""This machine's clocks, and the store's as the last response showed it. No requests."""

import time
from collections.abc import Callable
from datetime import timedelta

from gradsharding._shared.store.bucket import Bucket
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

JUMP_SECONDS = 5.0
"""Smaller steps of a clock are ignored."""

SKEW_FIX = "synchronize both clocks, for example with NTP"


def monotonic_for(clock: Callable[[], float]) -> Callable[[], float]:
    """Return the clock for timers that are not stored, given the one for Unix times.

    A caller that has replaced the system's clock expects its own to drive the timers too.
    """
    return time.monotonic if clock == time.time else clock


def _store_lead(bucket: Bucket) -> float:
    """Return the seconds by which the store's clock is ahead. It is zero within a minute."""
    offset = getattr(bucket, "clock_offset", None)  # the Bucket protocol does not require it
    return offset.total_seconds() if isinstance(offset, timedelta) else 0.0


def store_clock(bucket: Bucket, clock: Callable[[], float]) -> Callable[[], float]:
    """Correct a clock by the store's, which decides when a presigned URL expires."""
    return lambda: clock() + _store_lead(bucket)


def describe_skew(bucket: Bucket) -> str | None:
    """Say how this machine's clock differs from the store's, or return None if they agree."""
    lead = _store_lead(bucket)
    if not lead:
        return None
    direction = "behind" if lead > 0 else "ahead of"
    return f"about {abs(lead) / 60:,.0f} min {direction} the store's"


def skew_warnings(bucket: Bucket) -> tuple[ModelWarning, ...]:
    """Warn a series' runner whose clock differs from the store's."""
    skew = describe_skew(bucket)
    if skew is None:
        return ()
    message = (
        f"the runner's clock is {skew}, so sites misjudge the time left in a round: {SKEW_FIX}"
    )
    return (ModelWarning(WarningCode.CLOCK_SKEW, message),)
