"""The bucket of a generating store: its objects, its uploads, and AWS's limits on them."""

from __future__ import annotations

import hashlib
import time
import uuid
from dataclasses import dataclass, field
from threading import RLock
from typing import TYPE_CHECKING

from harness.generating.checking import read_exactly
from harness.generating.content import Content

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from io import BufferedIOBase

    from harness.generating.checking import ComparedPart, ExpectedFile

# https://docs.aws.amazon.com/AmazonS3/latest/userguide/qfacts.html
MAX_PARTS = 10_000
MIN_PART_BYTES = 5 << 20
MAX_PART_BYTES = 5 << 30
MAX_OBJECT_BYTES = 5 << 40
_MAX_KEPT_BYTES = 256 << 20
"""A larger body is no document, but an output under a key at which none is expected."""


class S3Error(Exception):
    """An error response, with its HTTP status and S3's code."""

    def __init__(self, status: int, code: str) -> None:
        super().__init__(code)
        self.status = status
        self.code = code


def _opaque_etag() -> str:
    """Return a new ETag that no client can mistake for an MD5."""
    return f"unhashed{uuid.uuid4().hex[:24]}"


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An object. Its ETag is an MD5 only if it was written with a single PUT."""

    content: Content
    etag: str = field(default_factory=_opaque_etag)
    modified: float = field(default_factory=time.time)


@dataclass(frozen=True, slots=True)
class Part:
    """An uploaded part. It is ``compared`` if it belongs to an output, and otherwise ``kept``."""

    size: int
    compared: ComparedPart | None = None
    kept: bytes = b""
    etag: str = field(default_factory=_opaque_etag)


@dataclass(frozen=True, slots=True)
class Upload:
    """An unfinished multipart upload, with its parts by number."""

    key: str
    parts: dict[int, Part] = field(default_factory=dict)


class GeneratingStore:
    """One bucket. Thread-safe. Its methods raise S3Error.

    A wrong part is accepted, as S3 would accept it, and reported in ``faults``.

    Attributes:
        faults: What was wrong with any part or output, even one that was replaced later.
        compared_bytes: The bytes of tensors in all parts, including those that were sent again.
        proven_bytes: The bytes of tensors in each completed output that is right in every byte.
    """

    def __init__(self, inputs: Mapping[str, Content], outputs: Mapping[str, ExpectedFile]) -> None:
        if any(content.size > MAX_OBJECT_BYTES for content in inputs.values()):
            raise S3Error(400, "EntityTooLarge")
        self.faults: list[str] = []
        self.compared_bytes = 0
        self.proven_bytes: dict[str, int] = {}
        self._outputs = outputs
        self._objects = {key: StoredObject(content) for key, content in inputs.items()}
        self._uploads: dict[str, Upload] = {}
        self._lock = RLock()

    def problems(self) -> list[str]:
        """Return the faults and the missing outputs. If there are none, every element is right."""
        with self._lock:
            unproven = [key for key in self._outputs if key not in self.proven_bytes]
            return [*self.faults, *(f"{key} is missing or wrong" for key in unproven)]

    def get(self, key: str) -> StoredObject:
        """Return an object."""
        with self._lock:
            if key not in self._objects:
                raise S3Error(404, "NoSuchKey")
            return self._objects[key]

    def objects(self, prefix: str) -> list[tuple[str, StoredObject]]:
        """Return the keys and objects under a prefix, in order."""
        with self._lock:
            keys = sorted(key for key in self._objects if key.startswith(prefix))
            return [(key, self._objects[key]) for key in keys]

    def put(self, key: str, body: BufferedIOBase, size: int, conditions: Mapping[str, str]) -> str:
        """Keep a document, and return its ETag."""
        kept = _read_document(body, size)
        stored = StoredObject(Content(kept), hashlib.md5(kept).hexdigest())
        with self._lock:
            self._check(key, conditions)
            self.delete(key)
            self._objects[key] = stored
        return stored.etag

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""
        with self._lock:
            self._objects.pop(key, None)
            self.proven_bytes.pop(key, None)

    def create_upload(self, key: str) -> str:
        """Start a multipart upload, and return its ID."""
        upload_id = uuid.uuid4().hex
        with self._lock:
            self._uploads[upload_id] = Upload(key)
        return upload_id

    def uploads(self, prefix: str) -> list[tuple[str, str]]:
        """Return the key and ID of each unfinished upload under a prefix."""
        with self._lock:
            found = [(upload.key, upload_id) for upload_id, upload in self._uploads.items()]
        return sorted((key, upload_id) for key, upload_id in found if key.startswith(prefix))

    def parts(self, key: str, upload_id: str) -> dict[int, Part]:
        """Return an upload's parts by number, in order."""
        with self._lock:
            return dict(sorted(self._upload(key, upload_id).parts.items()))

    def put_part(
        self, key: str, upload_id: str, number: int, body: BufferedIOBase, size: int
    ) -> str:
        """Compare or keep a part, and return its ETag."""
        if not 1 <= number <= MAX_PARTS:
            raise S3Error(400, "InvalidArgument")
        if size > MAX_PART_BYTES:
            raise S3Error(400, "EntityTooLarge")
        if key in self._outputs:
            part = Part(size, self._outputs[key].compare(body, size, number))
        else:
            part = Part(size, kept=_read_document(body, size))
        with self._lock:
            self._upload(key, upload_id).parts[number] = part
            if part.compared is not None:
                self.compared_bytes += part.compared.data_bytes
                if part.compared.fault is not None:
                    self.faults.append(f"{key}: part {number}: {part.compared.fault}")
        return part.etag

    def complete(
        self,
        key: str,
        upload_id: str,
        etags: Sequence[tuple[int, str]],
        conditions: Mapping[str, str],
    ) -> str:
        """Join the parts with these numbers and ETags, and return the object's ETag."""
        with self._lock:
            parts = _chosen_parts(self._upload(key, upload_id), etags)
            self._check(key, conditions)
            self.delete(key)
            self._objects[key] = StoredObject(self._join(key, parts))
            del self._uploads[upload_id]
            return self._objects[key].etag

    def abort(self, key: str, upload_id: str) -> None:
        """Discard an upload."""
        with self._lock:
            self._upload(key, upload_id)
            del self._uploads[upload_id]

    def _join(self, key: str, parts: Sequence[Part]) -> Content:
        expected = self._outputs.get(key)
        if expected is None:
            return Content(b"".join(part.kept for part in parts))
        compared = [part.compared for part in parts if part.compared is not None]
        if fault := expected.fault_of_whole(compared):
            self.faults.append(f"{key}: {fault}")
        else:
            self.proven_bytes[key] = sum(part.data_bytes for part in compared)
        # The round reads the header again. Without a fault, the rest is also what it uploaded.
        return Content(compared[0].header, expected.cycle, expected.data)

    def _upload(self, key: str, upload_id: str) -> Upload:
        upload = self._uploads.get(upload_id)
        if upload is None or upload.key != key:
            raise S3Error(404, "NoSuchUpload")
        return upload

    def _check(self, key: str, conditions: Mapping[str, str]) -> None:
        if "If-None-Match" in conditions and key in self._objects:
            raise S3Error(412, "PreconditionFailed")
        if "If-Match" in conditions and conditions["If-Match"] != self.get(key).etag:
            raise S3Error(412, "PreconditionFailed")


def _chosen_parts(upload: Upload, etags: Sequence[tuple[int, str]]) -> list[Part]:
    numbers = [number for number, _ in etags]
    if not numbers or numbers != sorted(set(numbers)):
        raise S3Error(400, "InvalidPartOrder")
    for number, etag in etags:
        if number not in upload.parts or upload.parts[number].etag != etag:
            raise S3Error(400, "InvalidPart")
    parts = [upload.parts[number] for number in numbers]
    if any(part.size < MIN_PART_BYTES for part in parts[:-1]):
        raise S3Error(400, "EntityTooSmall")
    if sum(part.size for part in parts) > MAX_OBJECT_BYTES:
        raise S3Error(400, "EntityTooLarge")
    return parts


def _read_document(body: BufferedIOBase, size: int) -> bytes:
    if size > _MAX_KEPT_BYTES:
        raise S3Error(400, "EntityTooLarge")
    return read_exactly(body, size)
