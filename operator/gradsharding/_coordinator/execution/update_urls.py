"""Sign the URL of each file that a plan's tasks read, once for all shards that start together."""

import threading
import time
from collections.abc import Callable, Hashable, Sequence
from datetime import datetime, timedelta

from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader
from gradsharding._shared.store import Bucket
from gradsharding_reducer.task import SourceObject

SignedUpdates = tuple[tuple[SourceObject, ...], ...]
"""The objects that a task reads of each source."""


class UpdateUrls:
    """The URLs that were last signed. It is thread-safe.

    Many shards read the same file. A signature states its time in whole seconds, so the shards
    that start within one second would get equal URLs anyway.
    """

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._signed_for: tuple[str, int, datetime | None] | None = None
        self._signed: dict[UpdateObject, SourceObject] = {}
        self._served: set[Hashable] = set()

    def for_shard(
        self,
        shard: Hashable,
        plan: Plan,
        files: Sequence[Sequence[UpdateObject]],
        bucket: Bucket,
        lifetime: timedelta,
    ) -> SignedUpdates:
        """Sign the ``files`` that a shard reads of each source.

        ``shard`` identifies the task, so that a retry can be told from another slice of its shard.
        ``bucket`` and ``lifetime`` must be the same in every call.
        """
        with self._lock:
            # A task's budget counts on the current credentials, which may outlast the last ones.
            expiration = bucket.signing_credentials().expiration
            wanted = (plan.digest, int(self._clock()), expiration)
            # A retry gets new URLs, because the store may have rejected these.
            if wanted != self._signed_for or shard in self._served:
                self._signed = {}
                self._signed_for = wanted
                self._served = set()
            self._served.add(shard)
            unsigned = [file for own in files for file in own if file not in self._signed]
            signed = UpdateReader(bucket, unsigned).sources(lifetime)
            self._signed.update(zip(unsigned, signed, strict=True))
            return tuple(tuple(self._signed[file] for file in own) for own in files)
