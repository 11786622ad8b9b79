"""Slow down and retry an upload whose requests may have met a gateway's time limit."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING

from gradsharding._site.transport.connection.waiting import warn

if TYPE_CHECKING:
    from gradsharding._shared.store.wire.gateway_limits import TimeLimitExceeded
    from gradsharding._site.transport.objects.writing import Writer

_ATTEMPTS_PER_ERROR = 2


class TimeLimitRetries:
    """The responses to a suspected time limit that keep an upload's stored parts."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._failures = 0
        """The broken attempts of the request that the upload is stuck at."""

    def reset(self) -> None:
        """Give the next request all of its attempts."""
        self._failures = 0

    def prepare_retry(self, error: TimeLimitExceeded, *, has_parts: bool) -> bool:
        """Slow down before a broken request is repeated. Returns False if no attempt is left."""
        writer = self._writer
        self._failures += _ATTEMPTS_PER_ERROR
        if has_parts and writer.options.parallel > 1:
            writer.options = replace(writer.options, parallel=1)
            writer.limits.is_serial = True
            writer.adapted_at = time.monotonic()
            warn(f"{error} Sending one part at a time.")
            return True
        if not writer.back_off(self._failures):
            return False
        warn(f"{error} Trying again.")
        return True
