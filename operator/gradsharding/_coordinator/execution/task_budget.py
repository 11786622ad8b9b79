"""Decide for how long a task may work: until its timeout, or until its URLs stop working.

A presigned URL ends with the credentials that signed it, and a function that is denied records none
of its parts. So a task must stop first, and leave its other parts to one with new credentials. See
https://docs.aws.amazon.com/AmazonS3/latest/userguide/using-presigned-url.html.
"""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from math import inf
from typing import NamedTuple

from gradsharding._shared.store import Bucket
from gradsharding._shared.store.clock import store_clock
from gradsharding._shared.store.logs import preflight_log

_SHORTEST_SECONDS = 10.0
"""The shortest timeout of any platform. A budget for less would take a brief pause of the store
for an outage."""


def budget(timeout_seconds: float) -> float:
    """Return a reducer's time budget: the timeout minus a reserve for its record and response."""
    return max(timeout_seconds - max(5.0, timeout_seconds * 0.1), timeout_seconds / 2)


def budget_before_expiry(timeout_seconds: int, lifetime: timedelta, seconds_left: float) -> float:
    """Return the budget of a task whose URLs should last for ``lifetime``, but may end sooner."""
    # The runner has just used these credentials, so a time in the past is stale or wrongly set.
    if seconds_left >= lifetime.total_seconds() or seconds_left <= 0:
        return budget(timeout_seconds)
    allowance = lifetime.total_seconds() - timeout_seconds
    # Few invocations need the whole allowance for cold starts and clock skew.
    usable = max(seconds_left - allowance, seconds_left / 2)
    if usable < _SHORTEST_SECONDS:
        return 0.0  # a reducer always attempts its first part
    return budget(min(usable, timeout_seconds))


class _SignedTask(NamedTuple):
    """A task's starting point, and the Unix times of its signing and of its credentials' end."""

    plan: str
    first_part: int
    signed: float
    expires: float


class CredentialWatch:
    """Reads how long a round's credentials last, and warns once if a part has outlasted them."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._last_tasks: dict[int, _SignedTask] = {}
        self._has_warned = False

    def seconds_left(self, buckets: Sequence[Bucket], lifetime: timedelta) -> float:
        """Return the time until the first credentials expire, after any refresh that is due.

        Call it before signing: a refresh in between then only lengthens the URLs' life.

        Raises:
            StoreError: There are no valid credentials.
        """
        left = inf
        for bucket in buckets:
            expiration = bucket.signing_credentials(lifetime).expiration
            if expiration is not None:
                # STS states the time by AWS's clock, but botocore computes a login's by ours.
                now = max(self._clock(), store_clock(bucket, self._clock)())
                left = min(left, expiration.timestamp() - now)
        return left

    def note_task(self, shard: int, plan: str, first_part: int, seconds_left: float) -> None:
        """Record that a shard is invoked from this part on, for the plan with this digest."""
        now = self._clock()
        last = self._last_tasks.get(shard)
        self._last_tasks[shard] = _SignedTask(plan, first_part, now, now + seconds_left)
        if last is None or self._has_warned:
            return
        has_progressed = (last.plan, last.first_part) != (plan, first_part)
        if not has_progressed and last.signed < last.expires <= now:
            self._has_warned = True
            preflight_log.warning(
                "shard %d recorded no part in the %.0f s before the store's credentials expired, "
                "and its URLs with them. If this repeats, use credentials that last longer than "
                "one part takes",
                shard,
                last.expires - last.signed,
            )
