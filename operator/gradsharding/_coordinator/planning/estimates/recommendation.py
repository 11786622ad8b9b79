"""Choose the function size that makes a round fast, where memory buys CPU as it does on Lambda.

Too much memory costs a fraction of a cent, while too little makes every site wait. The rule
therefore looks only at time, and never goes below the size that a function already has.
"""

from collections.abc import Callable, Sequence

MEMORY_STEPS = (256, 512, 1024, 1769)
"""Sizes in MiB. Estimates are too rough for finer steps. The last buys one whole core, and a fold
cannot use a second."""

CONCURRENCY_STEPS = (16, 128)
"""More functions would take much of an account's default quota of 1,000, which all rounds share."""

TOLERANCE = 1.1
"""A smaller setting is preferred if it takes at most this multiple of the shortest time."""

MIN_SPEEDUP = 1.25
MIN_SAVED_SECONDS = 3.0
"""A change must gain both to be worth a new deployment."""


def memory_candidates(least_mib: int) -> list[int]:
    """List ``least_mib`` and the larger steps."""
    return [least_mib, *(step for step in MEMORY_STEPS if step > least_mib)]


def fast_memory(seconds_at: Callable[[int], float], least_mib: int) -> int:
    """Return the smallest memory from ``least_mib`` on that is about as fast as any."""
    return _smallest_fast(seconds_at, memory_candidates(least_mib))


def fast_concurrency(seconds_at: Callable[[int], float], least: int) -> int:
    """Return the smallest ``maxConcurrency`` from ``least`` on that is about as fast as any."""
    higher = [step for step in CONCURRENCY_STEPS if step > least]
    return _smallest_fast(seconds_at, [least, *higher])


def is_worth_changing(own_seconds: float, seconds: float) -> bool:
    """Check whether a round's own settings are much slower than those that take ``seconds``."""
    return own_seconds >= max(seconds * MIN_SPEEDUP, seconds + MIN_SAVED_SECONDS)


def _smallest_fast(seconds_at: Callable[[int], float], candidates: Sequence[int]) -> int:
    times = {candidate: seconds_at(candidate) for candidate in candidates}
    limit = min(times.values()) * TOLERANCE
    return min(candidate for candidate, seconds in times.items() if seconds <= limit)
