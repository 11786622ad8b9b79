"""Notice which multipart updates have arrived or gone, with one listing for all members.

A change is only a hint: ``receipts`` then inspects that member's upload and update.
"""

import logging
import math
from collections.abc import Callable

from gradsharding._coordinator.members.grants import Grant
from gradsharding._shared.store import Bucket
from gradsharding._shared.update_key import update_key
from gradsharding.errors import StoreRefused

_log = logging.getLogger("gradsharding.members")

WATCH_SECONDS = 30.0
"""The time between listings. Sites of earlier releases wait only 60 seconds for a receipt."""


class UpdateWatch:
    """Watches the updates of one series. Between polls, threads may handle different members."""

    def __init__(self, updates: Bucket, monotonic: Callable[[], float]) -> None:
        self._updates = updates
        self._monotonic = monotonic
        self._prefixes: dict[str, str] = {}
        """The prefix of each watched key's round."""
        self._versions: dict[str, tuple[str, str]] = {}
        """Each update's ETag and time. Sending the same bytes again also uses up an upload."""
        self._listed_at = monotonic()
        self.changed: set[str] = set()
        """The keys whose update has changed. Whoever has dealt with one removes it."""

    def clear(self) -> None:
        """Stop watching all keys. A key that is added again before the next poll keeps its state."""
        self._prefixes = {}

    def add(self, member: str, grant: Grant) -> None:
        """Watch a member's updates, if they depend on multipart uploads."""
        if not grant.needs_parts:
            return
        file_name = update_key("", member)
        for _, location in grant.writes:
            self._prefixes[location.key] = location.key.removesuffix(file_name)

    @property
    def next_poll(self) -> float:
        """When the next listing is due."""
        return self._listed_at + WATCH_SECONDS if self._prefixes else math.inf

    def poll(self) -> bool:
        """List the updates if that is due, and return whether any has changed. Raises StoreError."""
        if self._monotonic() < self.next_poll:
            return False
        self._listed_at = self._monotonic()
        try:
            versions = self._list()
        except StoreRefused as error:  # it must not hold up renewals and revocations
            _log.debug("cannot list the updates for their receipts: %s", error)
            return False
        changed = {key for key in self._prefixes if versions.get(key) != self._versions.get(key)}
        self._versions = versions
        self.changed.intersection_update(self._prefixes)
        self.changed |= changed
        return bool(changed)

    def _list(self) -> dict[str, tuple[str, str]]:
        return {
            info.key: (info.etag, info.last_modified)
            for prefix in sorted(set(self._prefixes.values()))
            for info in self._updates.list(prefix)
            if info.key in self._prefixes
        }
