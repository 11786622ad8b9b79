"""The object store interface that rounds use. ``store/s3/s3_bucket.py`` implements it.

ETags have no quotes. Every method may raise StoreUnreachable (no definite response after retries)
or StoreRefused (invalid credentials, missing bucket, missing permission).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum, auto
from typing import TYPE_CHECKING, Protocol

from gradsharding.errors import TooManyObjects

if TYPE_CHECKING:
    from gradsharding._shared.store.credentials import Credentials


@dataclass(frozen=True, slots=True)
class ObjectInfo:
    """The properties of an object.

    Attributes:
        key: The object key.
        size: The size in bytes.
        etag: The ETag without quotes.
        last_modified: RFC 3339 UTC in whole seconds, because stores differ in precision.
        version_id: The version, if the bucket has any. Not set in listings.
        metadata: User metadata, with lower-case names and no ``x-amz-meta-``. Not set in listings.
    """

    key: str
    size: int
    etag: str
    last_modified: str
    version_id: str | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)


class Completion(Enum):
    """The result of CompleteMultipartUpload."""

    COMPLETED = auto()
    KEY_EXISTS = auto()
    """The store responded with 412: the condition ``If-None-Match: *`` failed."""
    NO_SUCH_UPLOAD = auto()
    INVALID_PART = auto()
    """A part is missing, has a different ETag, or is too small."""
    UNCLEAR = auto()
    """No response, a 5xx, or a 200 with an error body. The upload may or may not be complete."""
    CONFLICT = auto()
    """The store responded with 409. This upload cannot be completed, so a new one is needed."""


class Bucket(Protocol):
    """One bucket of a store."""

    name: str

    @property
    def origin(self) -> str:
        """``scheme://host:port`` that presigned URLs start with."""
        ...

    def list(self, prefix: str, limit: int | None = None) -> Iterator[ObjectInfo]:
        """List the objects under ``prefix`` in bytewise key order.

        Raises TooManyObjects as soon as there are more than ``limit``.
        """
        ...

    def stat(self, key: str, version_id: str | None = None) -> ObjectInfo | None:
        """Describe an object or version with a HEAD request. Returns None if it does not exist."""
        ...

    def etag(self, key: str) -> str | None:
        """Return an object's ETag with one request. None may also mean that the bucket is gone."""
        ...

    def read(
        self, key: str, start: int, length: int, etag: str, version_id: str | None = None
    ) -> bytes:
        """Read exactly bytes ``[start, start + length)`` of the object or version with this ETag.

        Raises:
            ObjectGone: The object was deleted (404) or overwritten (412).
            StoreRefused: The range extends beyond its end.
        """
        ...

    def read_first(self, key: str, length: int, etag: str) -> tuple[ObjectInfo, bytes]:
        """Combine ``stat`` and a ``read`` of the first ``length`` bytes in one request.

        ``length`` is between 1 and the object's size. Raises the errors of ``read``.
        """
        ...

    def get(self, key: str) -> bytes | None:
        """Read a whole small object. Returns None if it does not exist."""
        ...

    def put(self, key: str, body: bytes) -> None:
        """Write a small object in one PUT."""
        ...

    def put_new(self, key: str, body: bytes) -> bool:
        """Write only if the key is free (``If-None-Match: *``), and return whether it was.

        After a lost response, an object with exactly these bytes counts as written.
        """
        ...

    def put_over(self, key: str, body: bytes, etag: str) -> bool:
        """Replace only the object with this ETag (``If-Match``), and return whether it existed.

        A lost response is resolved as in ``put_new``. If the store reports that it does not support
        the condition, the object is written without it.
        """
        ...

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects, ignoring those that do not exist."""
        ...

    def create_upload(self, key: str) -> str:
        """Start a multipart upload and return its ID."""
        ...

    def put_part(self, key: str, upload: str, number: int, body: bytes) -> str | None:
        """Write a small part and return its ETag, or None if the upload does not exist."""
        ...

    def complete_upload(self, key: str, upload: str, etags: Mapping[int, str]) -> Completion:
        """Complete an upload if the key is free. A lost response is UNCLEAR, and not retried."""
        ...

    def complete_replacing(self, key: str, upload: str, etags: Mapping[int, str]) -> Completion:
        """Like ``complete_upload``, but replace any object under the key."""
        ...

    def lacks_write_quorum(self, key: str, upload: str) -> bool:
        """Return whether MinIO fails to write an upload with SlowDownWrite. Changes nothing."""
        ...

    def abort_upload(self, key: str, upload: str) -> bool:
        """Abort an upload and delete its parts. Returns False if it did not exist."""
        ...

    def list_parts(self, key: str, upload: str) -> Mapping[int, Sequence[str]] | None:
        """Map each part number to its ETags, or return None if the upload does not exist.

        A store may keep several versions of a part.
        """
        ...

    def list_uploads(self, key: str) -> Sequence[str]:
        """List the IDs of the unfinished uploads of exactly this key.

        They need not equal the IDs from ``create_upload``: see ``may_be_aliased``.
        """
        ...

    def reached_at(self, endpoint: str) -> Bucket:
        """Return the same bucket at another endpoint, to sign URLs for callers that use it."""
        ...

    def signing_credentials(self, lifetime: timedelta = timedelta(0)) -> Credentials:
        """Return the credentials that sign URLs of this lifetime. The URLs expire with them."""
        ...

    def rejects_url(self, key: str, url: str) -> bool:
        """Return whether a presigned GET of ``key`` is known to fail, because its keys are gone.

        Makes no request for a URL that the current keys have signed.
        """
        ...

    def presign(self, method: str, key: str, lifetime: timedelta, query: Mapping[str, str]) -> str:
        """Presign any request for an object."""
        ...

    def presign_get(self, key: str, version_id: str | None, lifetime: timedelta) -> str:
        """Presign a read of one object."""
        ...

    def presign_put(self, key: str, lifetime: timedelta) -> str:
        """Presign a write of one object."""
        ...

    def presign_part(self, key: str, upload: str, number: int, lifetime: timedelta) -> str:
        """Presign a write of one part."""
        ...


def too_many(bucket: str, prefix: str, limit: int) -> TooManyObjects:
    """Build the error for a listing that exceeds its limit."""
    return TooManyObjects(
        f"more than {limit:,} objects are under {bucket}/{prefix}: use a separate update prefix "
        "for each round, and delete old updates with a lifecycle rule"
    )


def may_be_aliased(bucket: Bucket, key: str, upload: str, listed: Sequence[str]) -> bool:
    """Check whether an upload is open although ``list_uploads`` has returned only other IDs.

    Cloudflare R2 is reported to give an upload another ID in each response. Any of the listed IDs
    may then name this upload, so none of them is safe to abort. Raises StoreError.
    """
    if not listed or upload in listed:
        return False
    return bucket.list_parts(key, upload) is not None
