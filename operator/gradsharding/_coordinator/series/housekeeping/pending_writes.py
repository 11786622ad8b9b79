"""Postpone the records of retention while the store is full, since only deletions can free it."""

import json
from collections.abc import Mapping
from typing import Any

from gradsharding._coordinator.rounds.results import read_document
from gradsharding._shared.store import Bucket
from gradsharding.errors import StoreNotWritable


class PendingWrites:
    """Writes small JSON objects, and keeps in memory those that the store has no room for."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._bodies: dict[str, bytes] = {}

    def read(self, key: str) -> Mapping[str, Any] | None:
        """Read an object as it will be once everything is written. Raises StoreError."""
        if key in self._bodies:
            return dict(json.loads(self._bodies[key]))
        return read_document(self._bucket, key)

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
