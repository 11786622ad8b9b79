"""Compare the object under a key with the content of an upload.

A key that is named after its source does not identify a client. Its object therefore records a hash
of the machine and path that it came from. The hash is not part of the content, so it never affects
resuming or ETags.
"""

from __future__ import annotations

import hashlib
import os
import socket
from typing import TYPE_CHECKING

from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES
from gradsharding._shared.store.wire.error_mapping import TOO_MANY_HEADERS
from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._site.transport.connection.operations import IgnoreDenied, read_if_unchanged
from gradsharding.errors import ModelWarning, StoreRefused
from gradsharding.errors.reason import WarningCode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from gradsharding._shared.store.wire.response import Response
    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.sources.content import Content

_FIRST_READ_BYTES = 256 << 10
"""Short, because two models almost always differ near the start."""
_READ_BYTES = 8 << 20

_ORIGIN = "gradsharding-origin"


class KeyExists(StoreRefused):
    """The key of a file or folder holds other content, or content that could not be compared."""

    has_other_origin = is_unreadable = False
    refused_md5 = ""
    """The MD5 of the content, if it was sent in a single PUT."""
    may_be_own = True
    """Whether an earlier request of this upload may have written the key."""


def key_exists(bucket: str, key: str, *, has_other_origin: bool, is_unreadable: bool) -> KeyExists:
    """Build the error. It does not suggest replacing an update that came from elsewhere."""
    message = f"The key {key!r} in bucket {bucket!r} already has different content"
    if has_other_origin:
        message += f", uploaded from another path or machine: {distinct_name_advice(key)}."
    else:
        message += (
            f": {distinct_name_advice(key)}. Overwrite it (replace=True, --replace) only if it is "
            "this client's own update."
        )
    if is_unreadable:
        message += (
            " The object could not be compared with this update: that requires s3:GetObject, and "
            "kms:Decrypt with SSE-KMS."
        )
    error = KeyExists(message, "KeyExists")
    error.has_other_origin = has_other_origin
    error.is_unreadable = is_unreadable
    return error


class Destination:
    """The key that an upload writes, with the content and user metadata meant for it."""

    def __init__(
        self,
        store: Access,
        key: str,
        content: Content,
        metadata: Mapping[str, str],
        part_bytes: int,
        origin: str | None = None,
    ) -> None:
        self.store = store
        self.key = key
        self.content = content
        self.metadata = metadata
        self.part_bytes = part_bytes
        self._origin = origin
        self.stored_metadata = {**metadata, _ORIGIN: origin} if origin else metadata
        """What the object keeps. Only ``metadata`` is compared by ``matches``."""
        self.saw_other_origin = False
        """Whether the key has held an upload from another machine or path."""
        self.is_unreadable = False
        """Whether the store has denied a read of the key."""
        self.may_be_written = False
        """Whether a request of this upload may have written the key, without a response."""

    def __str__(self) -> str:
        return f"{self.key!r} in bucket {self.store.bucket!r}"

    def head(self) -> Response | None:
        """Return the headers of the stored object, or None if it is missing or cannot be read.

        A write-only client cannot see the object, so the precondition of its write decides.
        """
        try:
            stored = self.store.head(self.key)
        except StoreRefused as error:
            if error.code not in ("AccessDenied", TOO_MANY_HEADERS):
                raise
            self.is_unreadable = error.code == "AccessDenied"
            return None
        if stored is not None and self._origin is not None:
            self.saw_other_origin |= stored.metadata.get(_ORIGIN, self._origin) != self._origin
        return stored

    def matches(self, stored: Response, report: Callable[[int], None] | None = None) -> bool:
        """Check whether the stored object has this content and metadata.

        An equal ETag proves it. Another ETag proves nothing, since it also depends on the part
        size and on encryption (SSE-KMS), so the object is then read up to its first difference.
        ``report`` gets the bytes that have been hashed or compared.
        """
        if (
            not stored.has_size(self.content.size)
            or self.metadata.items() - stored.metadata.items()
        ):
            return False
        is_kms = stored.encryption.startswith("aws:kms")
        part_bytes = self._part_bytes_of(stored.etag)
        if not is_kms and stored.etag == self.content.etag(part_bytes, report):
            return True
        with IgnoreDenied():
            return self._has_same_bytes(stored.etag, report)
        self.is_unreadable = True
        return False

    def matching_etag(self) -> str | None:
        """Return the ETag of the stored object if it has this content and metadata."""
        stored = self.head()
        return stored.etag if stored is not None and self.matches(stored) else None

    def key_exists(self) -> KeyExists:
        """Build the error for a key that holds other content."""
        return key_exists(
            self.store.bucket,
            self.key,
            has_other_origin=self.saw_other_origin,
            is_unreadable=self.is_unreadable,
        )

    def _part_bytes_of(self, etag: str) -> int:
        """Guess an object's part size, which depends on a gateway's limits."""
        count = etag.partition("-")[2] or "1"
        size = self.content.size
        reduced = (max(self.part_bytes // divisor, MIN_PART_BYTES) for divisor in (2, 4, 8, 16))
        candidates = (self.part_bytes, PART_BYTES, max(size, 1), *reduced)
        fitting = (part for part in candidates if str(-(-size // part)) == count)
        return next(fitting, self.part_bytes)

    def _has_same_bytes(self, etag: str, report: Callable[[int], None] | None) -> bool:
        start = 0
        length = _FIRST_READ_BYTES
        while start < self.content.size:
            end = min(start + length, self.content.size)
            body = read_if_unchanged(self.store, self.key, start, end - start, etag)
            if body is None or body != bytes(self.content.read(start, end)):
                return False
            if report is not None:
                report(end)
            start = end
            length = _READ_BYTES
        self.content.check_unchanged()
        return True


def origin_of(source: Path, key: str) -> str | None:
    """Hash the machine and path of a source, or return None if the key is not named after it."""
    path = os.path.abspath(source)  # noqa: PTH100 - keep a symlink's own name
    name = os.path.basename(path)  # noqa: PTH119
    if key.rstrip("/").rpartition("/")[2].partition(".")[0] != name.partition(".")[0]:
        return None
    location = os.fsencode(f"{socket.gethostname()}\0{source.resolve()}")
    return hashlib.sha256(location).hexdigest()[:16]


def distinct_name_advice(key: str) -> str:
    """Describe how to avoid a collision on the key of a file or folder."""
    example = f"{key[: key.rfind('/') + 1]}CLIENT"
    suffix = next(
        (candidate for candidate in (".safetensors", ".npy") if key.endswith(candidate)), ""
    )
    return f"give each client its own name in the key, as in {example + suffix!r}"


def collision_warning(key: str) -> ModelWarning:
    """Build the warning for a key that already held, or was overwritten with, this update."""
    return ModelWarning(
        WarningCode.NAME_COLLISION,
        f"{key!r} was already uploaded from another path or machine. If that was another client, "
        f"a round counts only one of the two: {distinct_name_advice(key)}.",
    )
