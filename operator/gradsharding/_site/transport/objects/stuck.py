"""Decide when to give up a multipart upload for which MinIO lacks a write quorum.

MinIO never heals an unfinished upload. One that began while a server was down therefore fails
whenever another is down, while new writes work. An outage has the same error code, and must not
cost the stored parts.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from gradsharding._shared.store.stuck_uploads import PATIENCE_SECONDS
from gradsharding._shared.store.wire.error_mapping import NoWriteQuorum
from gradsharding.errors import StoreRefused

if TYPE_CHECKING:
    from gradsharding._site.transport.objects.writing import Writer

STUCK = "SlowDownWrite"
"""The code of the error that ends such an upload."""


class QuorumRetries:
    """The failures of one upload since it last stored a part."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._failures = 0
        self._first_failure = 0.0
        self._stored_parts = 0

    def prepare_retry(self, error: NoWriteQuorum, stored_parts: int) -> None:
        """Pause before the upload continues.

        Raises:
            NoWriteQuorum: Other writes fail too, or may do so while parts are at stake.
            StoreRefused: The upload is stuck, with the code ``STUCK``. With presigned URLs that is
                not certain, so the caller must keep the parts.
        """
        if stored_parts != self._stored_parts:
            self._stored_parts = stored_parts
            self._failures = 0
        destination = self._writer.destination
        # A PUT is no test, because MinIO may hold it until the outage has ended.
        can_write = destination.store.has_write_quorum(destination.key)
        if can_write is False:
            raise error
        self._failures += 1
        if self._failures == 1:
            self._first_failure = time.monotonic()
        has_waited = time.monotonic() - self._first_failure >= PATIENCE_SECONDS
        # Without a second failure, an outage may merely have ended just before the check.
        has_failed_again = self._failures > 1
        is_stuck = has_failed_again and (has_waited or not stored_parts)
        if not is_stuck and self._writer.back_off(self._failures):
            return
        if not stored_parts or (can_write and has_failed_again):
            raise StoreRefused(str(error), STUCK) from None
        raise NoWriteQuorum(
            f"{error} The stored parts are kept. If other writes work, this upload is stuck: "
            "an invited site gets a new one late in the round, but a URL file must be issued again."
        ) from None
