"""One bucket of an S3 store: which request each operation is, and what its answer means."""

from __future__ import annotations

import base64
import hashlib
import re
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, TypeVar

from gradsharding.errors import ObjectGone, StoreRefused, StoreUnreachable
from gradsharding.store import Completion, ObjectInfo
from gradsharding.store import xml as s3_xml
from gradsharding.store.bucket import too_many
from gradsharding.store.refusal import LOOKS, no_answer, refusal
from gradsharding.store.transport import BUSY_CODES, Answer, RetryPolicy, Transport

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from minio.credentials.providers import Provider

T = TypeVar("T")

MOST_ENTRIES = 1_000_000
"""Of one listing: a store that tells of more has no end, most likely."""

MAX_SMALL_OBJECT = 64 << 20
"""What is read whole at once."""

_MAX_DELETE = 1000
_RETRY_POLICY = RetryPolicy()

_COMPLETIONS = {
    "PreconditionFailed": Completion.KEY_EXISTS,
    "NoSuchUpload": Completion.NO_SUCH_UPLOAD,
    "InvalidPart": Completion.INVALID_PART,
    "InvalidPartOrder": Completion.INVALID_PART,
    "EntityTooSmall": Completion.INVALID_PART,
}


class S3Bucket:
    """The Bucket protocol on S3. One instance serves many threads."""

    def __init__(self, transport: Transport, page_size: int = 1000) -> None:
        self.name = transport.bucket
        self._transport = transport
        self._page_size = page_size

    @property
    def origin(self) -> str:
        """Of the bucket's URLs: scheme, host and port."""
        return self._transport.origin

    @classmethod
    def connect(
        cls,
        endpoint: str | None,
        bucket: str,
        region: str,
        credentials: Provider,
        ca_pem: str | None = None,
        *,
        addressing_style: str | None = None,
        retry_policy: RetryPolicy = _RETRY_POLICY,
        page_size: int = 1000,
    ) -> S3Bucket:
        """A bucket at ``endpoint`` (``http[s]://host[:port]``; None: AWS S3 of the region). Asks
        nobody yet.

        ``ca_pem`` are certificates to trust beside the system's; ``addressing_style`` is Path or
        VirtualHost, None: as the endpoint has it; ``page_size`` is how many keys one request lists.
        Raises StoreRefused when endpoint, bucket name, region or certificates cannot be right.
        """
        return cls(
            Transport(
                endpoint, bucket, region, credentials, ca_pem, retry_policy, addressing_style
            ),
            page_size,
        )

    def list(self, prefix: str, limit: int | None = None) -> Iterator[ObjectInfo]:
        """All objects under a prefix, in bytewise key order. Raises TooManyObjects.

        Sorted here: SeaweedFS lists folder by folder, ``a/b`` before ``a-b``.
        """
        query = {
            "list-type": "2",
            "prefix": prefix,
            "encoding-type": "url",
            "max-keys": str(self._page_size),
        }
        found: dict[str, ObjectInfo] = {}
        for info in self._pages("list objects", "", query, s3_xml.objects_page):
            found[info.key] = info
            if limit is not None and len(found) > limit:
                raise too_many(self.name, prefix, limit)
        return iter(sorted(found.values(), key=lambda info: info.key.encode()))

    def stat(self, key: str, version_id: str | None = None) -> ObjectInfo | None:
        """Size, ETag, version and metadata, or None when there is no such object or version."""
        action, version = f"look at {key!r}", _version(version_id)
        for _ in range(LOOKS):
            answer = self._transport.ask(action, "HEAD", key, version)
            if answer.status == 200:
                break
            # An answer to HEAD has no body, hence no error code: a GET of one byte has.
            answer = self._transport.ask(
                action, "GET", key, version, headers={"Range": "bytes=0-0"}, limit=1 << 16
            )
            if answer.no_such_key:
                return None
            if answer.status not in (200, 206, 416):
                raise self._refusal(answer, action)
        else:
            raise no_answer(self.origin, self.name, action, "GET finds it, and HEAD does not")
        return self._understand(answer, action, lambda _: _described(key, answer.headers))

    def read(
        self, key: str, start: int, length: int, etag: str, version_id: str | None = None
    ) -> bytes:
        """Exactly these bytes of the object, or of its version, with this ETag.

        Raises ObjectGone, or StoreRefused beyond its end.
        """
        return self._range(key, start, length, etag, version_id).body if length else b""

    def read_first(self, key: str, length: int, etag: str) -> tuple[ObjectInfo, bytes]:
        """What ``stat`` says of the object with this ETag, and its first ``length`` bytes. Raises as
        ``read``."""
        answer = self._range(key, 0, length, etag, None)
        if answer.headers["Content-Range"].endswith("/*"):  # A proxy need not know the size.
            info = self.stat(key)
            if info is None or info.etag != etag:
                raise self._gone(key, 404 if info is None else 412)
            return info, answer.body
        try:
            return _described(key, answer.headers), answer.body
        except s3_xml.AnswerError:  # the body is the client's own, and no error to be read
            action = f"read {key!r}"
            raise refusal(
                self.origin, self.name, action, answer.status, "MalformedAnswer"
            ) from None

    def _range(
        self, key: str, start: int, length: int, etag: str, version_id: str | None
    ) -> Answer:
        action = f"read {key!r}"
        pin = {"Range": f"bytes={start}-{start + length - 1}", "If-Match": f'"{etag}"'}
        limit = max(length, 1 << 16)
        answer = self._transport.ask(
            action, "GET", key, _version(version_id), headers=pin, limit=limit
        )
        if answer.status == 412:
            raise self._gone(key, 412)
        if answer.no_such_key:
            raise self._gone(key, 404)
        if answer.status != 206:
            raise self._refusal(answer, action)
        got = re.fullmatch(
            r"bytes ([0-9]+)-[0-9]+/(?:[0-9]+|\*)", answer.headers.get("Content-Range", "")
        )
        if got is None or int(got[1]) != start or len(answer.body) > length:
            raise refusal(self.origin, self.name, action, answer.status, "MalformedAnswer")
        if len(answer.body) < length:
            raise refusal(self.origin, self.name, action, answer.status, "InvalidRange")
        return answer

    def get(self, key: str) -> bytes | None:
        """Read a small object whole. The answer is None when there is none."""
        action = f"read {key!r}"
        answer = self._transport.ask(action, "GET", key, limit=MAX_SMALL_OBJECT)
        return None if answer.no_such_key else self._agreed(answer, action).body

    def put(self, key: str, body: bytes) -> None:
        """Write a small object in one PUT."""
        action = f"write {key!r}"
        self._agreed(
            self._transport.ask(action, "PUT", key, headers=_content_md5(body), body=body), action
        )

    def put_new(self, key: str, body: bytes) -> bool:
        """Write only if the key is free. The request is not repeated when its answer is lost."""
        return self._put_if({"If-None-Match": "*"}, key, body)

    def put_over(self, key: str, body: bytes, etag: str) -> bool:
        """Write only over the object with this ETag. The request is not repeated when its answer is
        lost."""
        try:
            return self._put_if({"If-Match": f'"{etag}"'}, key, body)
        except StoreRefused as error:
            if error.code == "NoSuchKey":
                return False
            if error.code != "NotImplemented":
                raise
        self.put(key, body)
        return True

    def _put_if(self, condition: Mapping[str, str], key: str, body: bytes) -> bool:
        action = f"write {key!r}"
        headers = {**condition, **_content_md5(body)}
        for failures in range(1, self._transport.retry_policy.tries + 1):
            answer = self._transport.ask(action, "PUT", key, headers=headers, body=body, once=True)
            if answer.status == 412:
                return False
            if answer.status != 409:
                self._agreed(answer, action)
                return True
            self._transport.retry_policy.sleep(
                failures
            )  # another writer of this key was at it, and this request did nothing
        raise no_answer(self.origin, self.name, action, "others write the same key all the time")

    def delete(self, keys: Sequence[str]) -> None:
        """Remove objects. Those that are missing are no error."""
        for key in keys:
            if not s3_xml.fits_xml(key):
                action = f"remove {key!r}"
                self._agreed(self._transport.ask(action, "DELETE", key), action)
        rest = [key for key in keys if s3_xml.fits_xml(key)]
        for first in range(0, len(rest), _MAX_DELETE):
            self._delete_at_once(rest[first : first + _MAX_DELETE])

    def _delete_at_once(self, keys: Sequence[str]) -> None:
        """By one request, sent again as long as the store says of some of them that it is busy, in an
        answer that is well."""
        action, policy = "remove objects", self._transport.retry_policy
        body = s3_xml.delete_request(keys)
        for tries in range(1, policy.tries + 1):
            answer = self._transport.ask(
                action, "POST", query={"delete": ""}, headers=_content_md5(body), body=body
            )
            failures = self._understand(
                self._agreed(answer, action), action, s3_xml.delete_failures
            )
            if not failures:
                return
            code = next((one for one in failures if one not in BUSY_CODES), None)
            if code is not None:
                raise refusal(self.origin, self.name, action, answer.status, code)
            policy.sleep(tries)
        raise no_answer(self.origin, self.name, action, failures[0])

    def create_upload(self, key: str) -> str:
        """Begin a multipart upload, and give its id."""
        action = f"begin an upload of {key!r}"
        answer = self._transport.ask(action, "POST", key, {"uploads": ""})
        return self._understand(self._agreed(answer, action), action, s3_xml.upload_id)

    def put_part(self, key: str, upload: str, number: int, body: bytes) -> str | None:
        """Write a part that is small, and give its ETag, or None when the upload is gone."""
        action = f"write part {number} of {key!r}"
        query = {"partNumber": str(number), "uploadId": upload}
        answer = self._transport.ask(
            action, "PUT", key, query, headers=_content_md5(body), body=body
        )
        if answer.code == "NoSuchUpload":
            return None
        names = {
            name.lower(): value for name, value in self._agreed(answer, action).headers.items()
        }
        return s3_xml.bare(names["etag"])

    def complete_upload(self, key: str, upload: str, etags: Mapping[int, str]) -> Completion:
        """Join the parts, only if the key is free. It is one request that is never repeated."""
        action = f"complete an upload of {key!r}"
        headers, body = {"If-None-Match": "*"}, s3_xml.complete_request(etags)
        try:
            answer = self._transport.ask(
                action, "POST", key, {"uploadId": upload}, headers=headers, body=body, once=True
            )
        except StoreUnreachable:
            return Completion.UNCLEAR
        if answer.status == 200 and s3_xml.is_completed(answer.body):
            return Completion.COMPLETED
        if answer.status == 412:
            return Completion.KEY_EXISTS
        if answer.code in _COMPLETIONS:
            return _COMPLETIONS[answer.code]
        if answer.status in (200, 409) or answer.is_busy:
            return Completion.UNCLEAR
        raise self._refusal(answer, action)

    def abort_upload(self, key: str, upload: str) -> bool:
        """Drop an upload and its parts. The answer is False when there was none, if the store tells
        so (SeaweedFS does not).
        """
        action = f"abort an upload of {key!r}"
        answer = self._transport.ask(action, "DELETE", key, {"uploadId": upload})
        if answer.code == "NoSuchUpload":
            return False
        self._agreed(answer, action)
        return True

    def list_parts(self, key: str, upload: str) -> Mapping[int, Sequence[str]] | None:
        """The ETags of each part by its number, or None when the upload is gone."""
        parts: dict[int, list[str]] = {}
        try:
            for number, etag in self._pages(
                f"list the parts of {key!r}", key, {"uploadId": upload}, s3_xml.parts_page
            ):
                parts.setdefault(number, []).append(etag)
        except StoreRefused as error:
            if error.code == "NoSuchUpload":
                return None
            raise
        return parts

    def list_uploads(self, key: str) -> Sequence[str]:
        """The ids of all unfinished uploads of exactly this key."""
        found = self._pages("list uploads", "", {"uploads": "", "prefix": key}, s3_xml.uploads_page)
        return sorted(upload for name, upload in found if name == key)

    def reached_at(self, endpoint: str) -> S3Bucket:
        """The same bucket for signing URLs for those who reach the store at another address. Raises
        StoreRefused when that cannot be one."""
        return S3Bucket(self._transport.reached_at(endpoint), self._page_size)

    def presign_get(self, key: str, version_id: str | None, lifetime: timedelta) -> str:
        """A URL that reads one object."""
        return self._transport.sign("GET", key, _version(version_id), lifetime)

    def presign_put(self, key: str, lifetime: timedelta) -> str:
        """A URL that writes one object."""
        return self._transport.sign("PUT", key, {}, lifetime)

    def presign_part(self, key: str, upload: str, number: int, lifetime: timedelta) -> str:
        """A URL that writes one part."""
        return self._transport.sign(
            "PUT", key, {"partNumber": str(number), "uploadId": upload}, lifetime
        )

    def _pages(
        self,
        action: str,
        key: str,
        query: Mapping[str, str],
        read: Callable[[bytes], s3_xml.Page[T]],
    ) -> Iterator[T]:
        """The entries of all pages of a listing. Raises StoreRefused when they do not end."""
        after: Mapping[str, str] | None = {}
        entries = 0
        while after is not None:
            answer = self._agreed(
                self._transport.ask(action, "GET", key, {**query, **after}), action
            )
            page = self._understand(answer, action, read)
            yield from page.entries
            entries += len(page.entries)
            if page.after == after or entries > MOST_ENTRIES:
                raise refusal(self.origin, self.name, action, answer.status, "MalformedAnswer")
            after = page.after

    def _understand(self, answer: Answer, action: str, read: Callable[[bytes], T]) -> T:
        try:
            return read(answer.body)
        except s3_xml.AnswerError:
            code = answer.code or "MalformedAnswer"  # a 200 may hold an error
            raise refusal(self.origin, self.name, action, answer.status, code) from None

    def _agreed(self, answer: Answer, action: str) -> Answer:
        if 200 <= answer.status < 300:
            return answer
        if answer.is_busy:
            raise no_answer(self.origin, self.name, action, answer.code or f"HTTP {answer.status}")
        raise self._refusal(answer, action)

    def _gone(self, key: str, status: int) -> ObjectGone:
        how = "another one now: it was overwritten" if status == 412 else "gone: it was removed"
        return ObjectGone(f"The object {key!r} in bucket {self.name!r} is {how}.", status)

    def _refusal(self, answer: Answer, action: str) -> StoreRefused:
        code = answer.code or ("MalformedAnswer" if 200 <= answer.status < 300 else "")
        region = answer.headers.get("x-amz-bucket-region", "")
        return refusal(self.origin, self.name, action, answer.status, code, region)


def _described(key: str, headers: Mapping[str, str]) -> ObjectInfo:
    """The object that an answer is about, of which a GET may have sent only a range."""
    prefix = "x-amz-meta-"
    names = {name.lower(): value for name, value in headers.items()}
    size = names.get("content-range", "").rpartition("/")[2] or names.get("content-length")
    try:
        return ObjectInfo(
            key=key,
            size=int(size or ""),
            etag=s3_xml.bare(names["etag"]),
            last_modified=s3_xml.rfc3339(parsedate_to_datetime(names["last-modified"])),
            version_id=names.get("x-amz-version-id"),
            metadata={
                name.removeprefix(prefix): value
                for name, value in names.items()
                if name.startswith(prefix)
            },
        )
    except (KeyError, ValueError):
        raise s3_xml.AnswerError from None


def _version(version_id: str | None) -> dict[str, str]:
    """The query that asks for a version. Without one the store gives the newest."""
    return {"versionId": version_id} if version_id else {}


def _content_md5(body: bytes) -> dict[str, str]:
    """The MD5 that lets the store check what it received. It protects no secret."""
    return {
        "Content-MD5": base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
    }
