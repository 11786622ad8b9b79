"""Retry policy for an unreachable, full or read-only store, shared by rounds and series."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from itertools import count

from gradsharding.api.spec import RoundSpec
from gradsharding.errors import StoreError, StoreNotWritable, StoreUnreachable

Sleep = Callable[[float], Awaitable[None]]
"""The signature of ``asyncio.sleep``."""

STORE_TRIES = 8
"""Retries for a store that has responded before. Delays of 1, 2, 4 … 30 s total about 2 minutes."""


def longest_outage(spec: RoundSpec) -> float:
    """Return the seconds for which a series with such rounds waits for its store."""
    return spec.active_deadline_seconds or math.inf


async def retry_until_reachable[T](
    operation: Callable[[], Awaitable[T]],
    tries: int = STORE_TRIES,
    sleep: Sleep = asyncio.sleep,
    tell: Callable[[StoreError], None] = lambda _error: None,
    seconds: float = 0.0,
    kind_of: Callable[[StoreError], object] = type,
) -> T:
    """Await ``operation``, retrying on StoreUnreachable until ``tries`` and ``seconds`` are used up.

    StoreNotWritable needs a repair, so it is retried only for ``seconds``. ``tell`` receives the
    first error of each kind. Other exceptions propagate.
    """
    until = time.monotonic() + seconds
    reported: set[object] = set()
    for failures in count():
        try:
            return await operation()
        except (StoreUnreachable, StoreNotWritable) as error:
            has_tries = isinstance(error, StoreUnreachable) and failures < tries
            if not has_tries and time.monotonic() >= until:
                raise
            if kind_of(error) not in reported:
                tell(error)
            reported.add(kind_of(error))
        await sleep(min(30.0, 2.0 ** min(failures, STORE_TRIES)))
    raise AssertionError  # count() does not end
