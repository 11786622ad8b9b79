"""Answer a step's reads from one batch of concurrent requests, for as long as that is safe.

Many reads of a series are ordered, or repeated, to detect a rival runner. One rule preserves all of
them: the first request that the snapshot cannot answer discards it. No response is therefore older
than an earlier one, and the step acts like one that read quickly and then stalled. A step that finds
a rival's output or failure must read that object, so every check that follows reaches the store.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

from gradsharding._shared.parallel import parallel_map
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding.errors import StoreRefused


@dataclass(frozen=True, slots=True)
class Reads:
    """The keys to ``get`` and to ``stat``, and the prefixes to ``list``, in any order."""

    gets: Sequence[str] = ()
    stats: Sequence[str] = ()
    listings: Sequence[str] = ()


@dataclass(slots=True)
class _Responses:
    bodies: dict[str, bytes | None] = field(default_factory=dict)
    infos: dict[str, ObjectInfo | None] = field(default_factory=dict)
    listings: dict[str, list[ObjectInfo]] = field(default_factory=dict)
    created: set[str] = field(default_factory=set)
    """The keys that were written after the listings."""

    def under(self, prefix: str) -> list[ObjectInfo] | None:
        """Return the objects under a prefix, or None if no listing shows all of them."""
        covering = [listed for listed in self.listings if prefix.startswith(listed)]
        if not covering or any(key.startswith(prefix) for key in self.created):
            return None
        listing = self.listings[max(covering, key=len)]
        return [info for info in listing if info.key.startswith(prefix)]

    def lacks(self, key: str) -> bool:
        """Return whether a listing shows that an object does not exist."""
        listing = self.under(key)
        return listing is not None and all(info.key != key for info in listing)


class Snapshot:
    """Wraps a bucket, and passes every request on until ``take`` is called. Thread-safe."""

    def __init__(self, bucket: Bucket) -> None:
        self.name = bucket.name
        self._bucket = bucket
        self._responses = _Responses()

    def as_bucket(self) -> Bucket:
        """Return this object, whose other methods ``__getattr__`` supplies."""
        return cast("Bucket", self)

    def take(self, reads: Reads) -> None:
        """Make the reads concurrently, and keep the responses. Raises StoreUnreachable."""
        bucket = self._bucket
        responses = _Responses()

        def keep(kept: dict[str, Any], read: Callable[[str], object], key: str) -> None:
            with suppress(StoreRefused):  # the code that needs the response asks again
                kept[key] = read(key)

        def list_all(prefix: str) -> Sequence[ObjectInfo]:
            return list(bucket.list(prefix))

        stats = dict.fromkeys(reads.stats)
        calls = [partial(keep, responses.listings, list_all, prefix) for prefix in reads.listings]
        calls += [partial(keep, responses.bodies, bucket.get, key) for key in reads.gets]
        calls += [partial(keep, responses.infos, bucket.stat, key) for key in stats]
        parallel_map(lambda call: call(), calls, len(calls), name="read")
        self._responses = responses

    def discard(self) -> None:
        """Send every further request to the store."""
        self._responses = _Responses()

    def get(self, key: str) -> bytes | None:
        """See ``Bucket.get``."""
        responses = self._responses
        if key in responses.bodies:
            return responses.bodies[key]
        return None if responses.lacks(key) else self._store().get(key)

    def stat(self, key: str) -> ObjectInfo | None:
        """See ``Bucket.stat``."""
        responses = self._responses
        if key in responses.infos:
            return responses.infos[key]
        return None if responses.lacks(key) else self._store().stat(key)

    def list(self, prefix: str, limit: int | None = None) -> Iterator[ObjectInfo]:
        """See ``Bucket.list``."""
        listing = self._responses.under(prefix)
        if listing is None or limit is not None:
            return self._store().list(prefix, limit)
        return iter(listing)

    def put_new(self, key: str, body: bytes) -> bool:
        """Write an object. The snapshot remains only if the store confirms that it had none.

        A round's record precedes all its other objects, so creating it shows that no rival has
        started the round since the snapshot was taken.
        """
        responses = self._responses
        was_missing = responses.lacks(key)
        is_written = self._store().put_new(key, body)
        if is_written and was_missing:
            responses.bodies[key] = body
            responses.infos.pop(key, None)
            responses.created.add(key)
            self._responses = responses
        return is_written

    def __getattr__(self, name: str) -> object:
        return getattr(self._store(), name)

    def _store(self) -> Bucket:
        self.discard()
        return self._bucket
