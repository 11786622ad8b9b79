"""Find out cheaply whether an awaited object has arrived. A listing costs as much as 12.5 reads.

Work that needs every sender cannot proceed before any one of them has written, so one sender's keys
answer the question. Senders are checked in turn, so that the others' objects are noticed too. The
answer is only a hint: a listing still decides.
"""

from collections.abc import Mapping, Sequence

from gradsharding._shared.store.bucket import Bucket
from gradsharding.errors import StoreRefused

KnownEtags = Mapping[str, str | None]
"""The keys that one sender may write, each with its ETag in the last listing, if it existed."""


class Arrivals:
    """Checks one sender per call. Not thread-safe."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._checks = 0

    def check_next(self, senders: Sequence[KnownEtags]) -> bool:
        """Return whether the next sender may have written. Raises StoreError."""
        if not senders:
            return False
        known = senders[self._checks % len(senders)]
        self._checks += 1
        try:
            return any(self._bucket.etag(key) != etag for key, etag in known.items())
        except StoreRefused:  # a listing works even if the sender has used its own encryption key
            return True
