"""Convert a round's deadline into the time by which a site should finish training."""

import time
from collections.abc import Callable
from contextlib import suppress
from math import inf

from gradsharding._shared.store.wire.response import Response

_FIXED_SECONDS = 2.0
"""Covers the trainer's exit, and the resolution of the store's clock."""
_UPLOAD_FACTOR = 1.5
"""Covers saving the update, and an upload that is slower than the last."""
_DOWNLOAD_FACTOR = 4.0
"""Until there is an upload to go by. Many links upload more slowly than they download."""


class DeadlineEstimate:
    """The offset of the store's clock, and the time that this site's transfers take.

    The runner's clock, which sets deadlines, is assumed to agree with the store's.
    ``extra_seconds`` returns how much longer than the last upload the next one may take.
    """

    def __init__(self, extra_seconds: Callable[[], float] = lambda: 0.0) -> None:
        self._extra_seconds = extra_seconds
        self._offset = self._download_seconds = self._unfinished_seconds = 0.0
        self._upload_seconds: float | None = None

    def observe_clock(self, response: Response, sent: float, received: float) -> None:
        """Compare the Date header with the local Unix times around its request.

        ``Response.clock_offset`` ignores anything below a minute, which is enough to miss a round.
        """
        from email.utils import parsedate_to_datetime  # slow to import

        with suppress(ValueError, TypeError, OverflowError):
            theirs = parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
            # The header is rounded down to a second.
            self._offset = 0.0 if sent - 1 <= theirs <= received else theirs + 1 - received

    def record_download(self, started: float) -> None:
        """Record a download that began at this time of ``time.monotonic``."""
        self._download_seconds = time.monotonic() - started

    def record_upload(self, started: float) -> None:
        """Record an upload, with its encoding, that began at this time of ``time.monotonic``."""
        self._upload_seconds = time.monotonic() - started
        self._unfinished_seconds = 0.0

    def record_unfinished_upload(self, started: float) -> None:
        """Record an upload that was cut short, as by the end of its round. It is a lower bound."""
        self._unfinished_seconds = max(self._unfinished_seconds, time.monotonic() - started)

    def seconds_past(self, deadline: float | None) -> float:
        """Return the seconds since a deadline by the store's clock. Negative until it passes."""
        return -inf if deadline is None else time.time() + self._offset - deadline

    def for_round(self, deadline: float | None) -> float | None:
        """Like ``finish_by``, but None for a pointer without a deadline."""
        return None if deadline is None else self.finish_by(deadline)

    def finish_by(self, deadline: float) -> float:
        """Return the local Unix time at which training must end for the upload to arrive."""
        transfer = _DOWNLOAD_FACTOR * self._download_seconds
        if self._upload_seconds is not None:
            transfer = _UPLOAD_FACTOR * self._upload_seconds
        transfer = max(transfer, _UPLOAD_FACTOR * self._unfinished_seconds)
        transfer += self._extra_seconds()
        return deadline - self._offset - transfer - _FIXED_SECONDS
