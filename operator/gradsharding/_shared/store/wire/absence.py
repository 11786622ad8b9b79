"""Believe that a bucket or an object is missing only if the store keeps saying so.

A distributed MinIO decides by a vote of its drives, so a server can send NoSuchBucket or NoSuchKey
by mistake while its peers restart. Doubt only delays the result, and costs no request otherwise.
Other stores are believed at once: see ``Sender.absence_policy``.
"""

from __future__ import annotations

import threading
import time
from math import inf
from posixpath import dirname
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from gradsharding._shared.store.logs import outage_log

if TYPE_CHECKING:
    from gradsharding._shared.store.wire.retry import RetryPolicy

NO_SUCH_BUCKET = "NoSuchBucket"

# These are multiples of the retry policy's first backoff, which is half a second by default.
_PATIENCE_IF_SEEN = 40
"""Longer than the 15 seconds after which MinIO reconnects a drive."""
_PATIENCE_IF_UNSEEN = 3
"""Short, because the name is probably mistyped."""
_LONGEST_PAUSE = 4
_LONGEST_GAP = 10
"""The most that the time between two reports counts, since it may have been an outage."""

_MIN_REPORTS = 3
_REPORTS_UNTIL_WARNING = 2
"""A single report is not worth a warning."""
_MAX_OBJECTS = 1024


class Doubt:
    """The store's consecutive reports that one thing is missing. Threads may share it.

    Args:
        what: Names the thing in the warning that explains a long wait.
        was_seen: Whether the thing is known to have existed.
    """

    def __init__(self, what: str, *, was_seen: bool = False) -> None:
        self._what = what
        self.was_seen = was_seen
        self._reports = 0
        self._seconds = 0.0
        self._last_report = inf

    def record_presence(self) -> None:
        """Record that the thing exists."""
        self.was_seen = True
        self._reports = 0
        self._seconds = 0.0
        self._last_report = inf

    def confirms_absence(self, policy: RetryPolicy) -> bool:
        """Record a report that the thing is missing, and return whether to believe it."""
        now = time.monotonic()
        gap = max(now - self._last_report, 0.0)
        self._seconds += min(gap, _LONGEST_GAP * policy.pause)
        self._last_report = now
        self._reports += 1
        patience = _PATIENCE_IF_SEEN if self.was_seen else _PATIENCE_IF_UNSEEN
        has_lasted = self._seconds >= patience * policy.pause
        if policy.tries <= 1 or (has_lasted and self._reports >= _MIN_REPORTS):
            return True
        if self.was_seen and self._reports == _REPORTS_UNTIL_WARNING:
            outage_log.warning(
                "the store reports that %s is missing: asking again for %g s, because a "
                "restarting MinIO can say so by mistake",
                self._what,
                patience * policy.pause,
            )
        return False

    def pause(self, policy: RetryPolicy, until: float = inf) -> bool:
        """Sleep before the next request. Returns False at once if ``until`` has passed."""
        left = until - time.monotonic()
        if left <= 0:
            return False
        time.sleep(min(policy.longest_pause(self._reports), _LONGEST_PAUSE * policy.pause, left))
        return True

    def should_retry(self, policy: RetryPolicy) -> bool:
        """Record a report that the thing is missing. Unless that settles it, pause and return True."""
        return not self.confirms_absence(policy) and self.pause(policy)


class KnownBucket:
    """The objects that this process has seen in one bucket. Thread-safe.

    Attributes:
        doubt: The reports that the bucket itself is missing.
    """

    def __init__(self) -> None:
        self.doubt = Doubt("the bucket")
        self._objects: dict[tuple[str, str | None], None] = {}
        """The keys and version IDs that were seen last, oldest first."""
        self._lock = threading.Lock()

    def has(self, key: str, version_id: str | None) -> bool:
        """Check whether an object was seen lately, and this process has not deleted it."""
        # A round reads an update by its key, and only then pins the version that it got.
        return (key, version_id) in self._objects or (key, None) in self._objects

    def add(self, key: str, version_id: str | None = None) -> None:
        """Record that an object exists."""
        with self._lock:
            self._objects.pop((key, version_id), None)
            self._objects[key, version_id] = None
            if len(self._objects) > _MAX_OBJECTS:
                del self._objects[next(iter(self._objects))]

    def discard(self, key: str) -> None:
        """Record that this process deletes an object. Its versions stay in a versioned bucket."""
        with self._lock:
            self._objects.pop((key, None), None)

    def forget_folder(self, key: str) -> None:
        """Forget all that was seen in a key's top folder.

        A user who deletes a whole series and starts over then waits once, and not in every round.
        """
        folder = _top_folder(key)
        with self._lock:
            self._objects = {seen: None for seen in self._objects if _top_folder(seen[0]) != folder}


def _top_folder(key: str) -> str:
    return dirname(key).partition("/")[0]


_buckets: WeakValueDictionary[tuple[str, str], KnownBucket] = WeakValueDictionary()


def known_bucket(origin: str, name: str) -> KnownBucket:
    """Return the record that all connections to a bucket share, for as long as one keeps it.

    A series and its rounds have their own connections, and delete objects that the other has read.
    """
    return _buckets.setdefault((origin, name), KnownBucket())
