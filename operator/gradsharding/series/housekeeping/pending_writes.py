"""Postpone the records of retention while the store is full, since only deletions can free it."""

from gradsharding.errors import StoreNotWritable
from gradsharding.store import Bucket


class PendingWrites:
    """Writes small objects, and keeps in memory those that the store has no room for."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._bodies: dict[str, bytes] = {}

    def get(self, key: str) -> bytes | None:
        """Read an object as it will be once everything is written. Raises StoreError."""
        return self._bodies.get(key) or self._bucket.get(key)

    def put(self, key: str, body: bytes) -> None:
        """Write an object now, or else leave it to ``flush``. Raises any other StoreError."""
        self._bodies.pop(key, None)
        try:
            self._bucket.put(key, body)
        except StoreNotWritable:
            self._bodies[key] = body

    def flush(self) -> None:
        """Write the postponed objects. Raises StoreError."""
        for key in list(self._bodies):
            self._bucket.put(key, self._bodies[key])
            del self._bodies[key]
