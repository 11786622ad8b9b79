"""Prove that a round never wrote to the store, so that it can be deleted without the store.

A status is no proof, because it is written after the store: the operator may have crashed in
between. Instead, a round that is blocked before its first write gets an annotation, which is
removed before that write. A round without the annotation, such as one of an earlier release, may
have written.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from gradsharding.errors import StoreRefused

if TYPE_CHECKING:
    from gradsharding._shared.store import Bucket
    from gradsharding.api.spec import RoundSpec
    from gradsharding.kube.runtime.driver_factory import OpenBucket

UNTOUCHED = "gradsharding.dev/store-untouched"
"""The annotation. Its value is the round's UID, so that a copy on another round proves nothing."""

READS = frozenset(
    {
        "list",
        "stat",
        "etag",
        "read",
        "read_first",
        "get",
        "list_parts",
        "list_uploads",
        "presign_get",
    }
)
"""Bucket methods that change nothing. Every other one counts as a write."""


class WriteDeferred(Exception):
    """The annotation must be removed before the round may write. It is safe to retry after that."""


class _State(Enum):
    NEW = auto()
    """This process saw the round before any other, and has not written."""
    ANNOTATED = auto()
    """The annotation is set, or is being set."""
    OPEN = auto()
    """The round may have written."""


def is_untouched(body: Mapping[str, Any]) -> bool:
    """Whether a round's object proves that it never wrote to the store."""
    meta = body["metadata"]
    return meta.get("annotations", {}).get(UNTOUCHED) == meta["uid"] and not _is_planned(body)


def is_missing_bucket(error: BaseException) -> bool:
    """Whether the store reported that the bucket does not exist, and so holds no leftovers."""
    return isinstance(error, StoreRefused) and error.code == "NoSuchBucket"


def _is_planned(body: Mapping[str, Any]) -> bool:
    """Whether the status reports a plan. An earlier release writes one despite the annotation."""
    return not body.get("status", {}).keys().isdisjoint(("plan", "shards"))


class WriteGuard:
    """Track and gate one round's writes. ``body`` is Kopf's live view of the object."""

    def __init__(self, body: Mapping[str, Any]) -> None:
        self._body = body
        self._is_bucket_missing = False
        # Every operator adds a finalizer when it first sees a round.
        is_new = not body.get("status") and not body["metadata"].get("finalizers")
        if is_untouched(body):
            self._state = _State.ANNOTATED
        elif is_new:
            self._state = _State.NEW
        else:
            self._state = _State.OPEN

    def watch(self, open_bucket: OpenBucket) -> OpenBucket:
        """Wrap ``open_bucket`` to guard the output bucket, the only one that a round cleans up."""

        def guarded(spec: RoundSpec, name: str, *settings: Any) -> Bucket:
            bucket = open_bucket(spec, name, *settings)
            if name != spec.output.bucket:
                return bucket
            return cast("Bucket", _GuardedBucket(bucket, self))

        return guarded

    def annotate(self) -> bool:
        """Return whether the caller must set the annotation, and if so block further writes."""
        if self._state is not _State.NEW or _is_planned(self._body):
            return False
        self._state = _State.ANNOTATED
        return True

    def allow_writes(self) -> None:
        """Stop blocking writes. The caller removes the annotation before reconciling again."""
        self._state = _State.OPEN

    def is_untouched(self, body: Mapping[str, Any]) -> bool:
        """Whether the annotation holds. A watched body may still show one that was removed."""
        return self._state is not _State.OPEN and is_untouched(body)

    def excludes_leftovers(self, body: Mapping[str, Any]) -> bool:
        """Whether a round whose cleanup has just failed cannot have left anything behind."""
        has_not_written = self._state is _State.NEW and not _is_planned(body)
        return has_not_written or self._is_bucket_missing

    def call(self, bucket: Bucket, method: str, *arguments: Any, **keywords: Any) -> Any:
        """Call a method of the output bucket. Raises WriteDeferred."""
        if method == "reached_at":
            return _GuardedBucket(bucket.reached_at(*arguments, **keywords), self)
        if method not in READS and self._state is not _State.OPEN:
            # A second operator may have set the annotation.
            if self._state is _State.ANNOTATED or is_untouched(self._body):
                raise WriteDeferred
            self._state = _State.OPEN
        self._is_bucket_missing = False
        try:
            return getattr(bucket, method)(*arguments, **keywords)
        except StoreRefused as error:
            self._is_bucket_missing = is_missing_bucket(error)
            raise


class _GuardedBucket:
    """A Bucket whose method calls go through a WriteGuard."""

    def __init__(self, bucket: Bucket, guard: WriteGuard) -> None:
        self._bucket = bucket
        self._guard = guard

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._bucket, name)
        return partial(self._guard.call, self._bucket, name) if callable(found) else found
