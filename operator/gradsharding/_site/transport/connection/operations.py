"""The S3 operations of a client, by name. Headers, queries and XML end here.

Each works with credentials and with presigned URLs, and may raise StoreRefused or StoreUnreachable.
"""

from __future__ import annotations

import base64
import dataclasses
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding._shared.store.s3.multipart import (
    EndlessListing,
    list_entries,
    parse_completion,
    upload_query,
)
from gradsharding._shared.store.wire import xml as s3_xml
from gradsharding._shared.store.wire.absence import Doubt
from gradsharding._shared.store.wire.pinned_range import PinnedRange, range_headers
from gradsharding._shared.store.wire.requests import MAX_BODY, content_md5
from gradsharding._shared.store.wire.response import METADATA_PREFIX
from gradsharding.errors import ObjectGone, StoreRefused
from gradsharding_reducer.network.retry_rules import TRANSIENT_CODES, is_full

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from gradsharding._shared.store.wire.response import Response
    from gradsharding._site.transport.connection.access import Access


IF_ABSENT = {"If-None-Match": "*"}
"""The condition of a write that must not replace an object."""

NEEDS_NEW_UPLOAD = frozenset({"ConditionalRequestConflict", "NoSuchUpload", "InvalidPart"})
MAY_REPEAT_COMPLETE = TRANSIENT_CODES | {""}
"""Errors in the body of a 200 that a repeated Complete can overcome. A truncated body has no code."""

_LABEL = "attachment; gradsharding-md5="


class UploadLost(StoreRefused):
    """The multipart upload can never be completed, but a new upload may succeed."""


class IgnoreDenied:
    """Leave a block silently if the store denies access, as ``contextlib.suppress`` would."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, StoreRefused) and error.code == "AccessDenied"


class Payload(NamedTuple):
    """The body of a PUT. The store verifies the hexadecimal ``md5``, if there is one."""

    body: Any
    size: int
    md5: str | None = None


def head_if_permitted(store: Access, key: str) -> Response | None:
    """Inspect an object that should exist. Returns None if it stays missing or access is denied."""
    doubt = Doubt(repr(key))
    with IgnoreDenied():
        stored = store.head(key)
        while stored is None and doubt.should_retry(store.absence_policy):
            stored = store.head(key)
        return stored
    return None


def read(store: Access, key: str, limit: int) -> bytes:
    """Read a small object that must exist."""
    return store.ask(f"read {key!r}", "GET", key, limit=limit).body


def read_if_exists(
    store: Access,
    key: str,
    action: str,
    *,
    limit: int = MAX_BODY,
    until: float = inf,
    subject: str = "",
    cached: Response | None = None,
) -> Response | None:
    """Read a small object. A missing bucket is an error about the key ``subject``, if given.

    ``cached`` is an earlier result for this key. If the object is unchanged, the store need not
    send it again: the result then has the cached body, and the new response's headers.
    """
    # The ETag goes back as it came, since a proxy that compresses may have made it a weak one.
    etag = "" if cached is None else cached.headers.get("ETag", "")
    headers = {"If-None-Match": etag} if etag else {}
    accept = (200, 304, 404) if etag else (200, 404)
    response = store.ask(
        action, "GET", key, headers=headers, limit=limit, accept=accept, until=until
    )
    if cached is not None and response.status == 304:
        return dataclasses.replace(response, body=cached.body)
    if subject and response.code == "NoSuchBucket":
        store.head(subject)  # raises the error for a missing bucket
    return None if response.status == 404 else response


def read_range(store: Access, key: str, start: int, length: int, etag: str) -> Response:
    """Read exactly this range of the object with this ETag. Raises ObjectGone."""
    pieces: list[bytes] = []
    wanted = PinnedRange(start, length, etag, lambda _offset, data: pieces.append(data))
    response = read_range_into(store, key, wanted)
    return dataclasses.replace(response, body=b"".join(pieces))


def read_range_into(store: Access, key: str, wanted: PinnedRange) -> Response:
    """Pass a range to its writer as it arrives, and return the last response. Raises ObjectGone."""
    limit = max(wanted.length, 1 << 16)
    accept = (206, 404, 412)
    response = store.ask(f"read {key!r}", "GET", key, limit=limit, accept=accept, into=wanted)
    if response.status != 206:
        raise ObjectGone(
            f"The object {key!r} in bucket {store.bucket!r} was "
            f"{'deleted' if response.status == 404 else 'overwritten'} during the download: "
            "download it again.",
            response.status,
        )
    returned = wanted.length - wanted.missing + len(response.body)
    if returned != wanted.length:
        raise StoreRefused(
            f"The store returned {returned} bytes of {key!r} instead of the "
            f"requested {wanted.length}: check the endpoint.",
            "InvalidRange",
        )
    if response.body:  # not streamed, for example because of an unusual Content-Range
        wanted.add(response.body)
    return response


def read_if_unchanged(store: Access, key: str, start: int, length: int, etag: str) -> bytes | None:
    """Read a range, or return None if the object with this ETag was replaced or deleted."""
    headers = range_headers(start, length)
    response = store.ask(f"read {key!r}", "GET", key, headers=headers, accept=(200, 206, 404, 416))
    return response.body if response.status < 300 and response.etag == etag else None


def overwrite(store: Access, key: str, body: bytes) -> None:
    """Write a small placeholder. Buckets with Object Lock retention require the checksum."""
    # An attempt that was cut could arrive later, and replace what follows the placeholder.
    store.ask(f"write {key!r}", "PUT", key, signed=content_md5(body), body=body, may_cut=False)


def put_bytes(store: Access, key: str, body: bytes, until: float = inf) -> None:
    """Write a small object, with credentials or through a presigned URL."""
    # AWS S3 rejects a Content-MD5 that the URL's signature does not cover.
    signed = content_md5(body) if store.can_sign else {}
    store.ask(f"write {key!r}", "PUT", key, signed=signed, body=body, until=until)


def put_bytes_if_absent(store: Access, key: str, body: bytes, until: float = inf) -> bool:
    """Write a small object like ``put_bytes``, unless it exists. Return whether it was written."""
    signed = content_md5(body) if store.can_sign else {}
    response = store.ask(
        f"write {key!r}",
        "PUT",
        key,
        signed=signed,
        headers=IF_ABSENT,
        body=body,
        accept=(200, 204, 412),
        until=until,
    )
    return response.status != 412


def if_unchanged(etag: str) -> list[dict[str, str]]:
    """List the conditions to try in turn, to replace only the object with this ETag."""
    # Ceph RGW matches an ETag on PUT only without its quotes.
    return [{"If-Match": f'"{etag}"'}, {"If-Match": etag}]


def put_object(
    store: Access,
    key: str,
    payload: Payload,
    *,
    condition: Mapping[str, str],
    metadata: Mapping[str, str],
    intended: str,
) -> Response:
    """Write an object. The status is 412 if the condition fails, or 404 if its object is gone.

    Without credentials, the object is labeled with ``intended``; see ``intended_md5``.
    """
    signed, headers = _payload_headers(store, payload)
    signed |= _metadata_headers(metadata)
    headers |= condition
    if not store.can_sign:
        headers["Content-Disposition"] = _LABEL + intended
    accept = (200, 412, 404) if "If-Match" in condition else (200, 412)
    return store.ask(
        f"write {key!r}",
        "PUT",
        key,
        signed=signed,
        headers=headers,
        body=payload.body,
        accept=accept,
    )


def intended_md5(stored: Response) -> str | None:
    """Return the MD5 of the content that a URL-only client meant to store as this object.

    After a lost response, nothing else distinguishes a damaged write from another writer's object.
    Stores keep Content-Disposition, and unlike ``x-amz-meta-*`` it needs no signature.
    """
    label = stored.headers.get("Content-Disposition", "")
    return label.removeprefix(_LABEL) if label.startswith(_LABEL) else None


def begin_upload(store: Access, key: str, metadata: Mapping[str, str]) -> str:
    """Create a multipart upload of an object with this user metadata, and return its ID."""
    signed = _metadata_headers(metadata)
    response = store.ask(f"start an upload of {key!r}", "POST", key, {"uploads": ""}, signed=signed)
    return _parse(s3_xml.upload_id, response)


def put_part(store: Access, key: str, upload: str, number: int, payload: Payload) -> Response:
    """Write one part of an upload. The error code is NoSuchUpload if the upload has ended."""
    action = f"write part {number} of {key!r}"
    query = upload_query(upload, number)
    signed, headers = _payload_headers(store, payload)
    body = payload.body
    try:
        return store.ask(
            action, "PUT", key, query, signed=signed, headers=headers, body=body, accept=(200,)
        )
    except StoreRefused as error:
        if error.code == "NoSuchKey":  # as Ceph RGW calls a missing upload in some responses
            raise _upload_ended(store, key) from None
        raise


def list_uploads(store: Access, key: str) -> list[str]:
    """List the IDs of the unfinished uploads of exactly this key, from the first page only."""
    response = store.ask("list unfinished uploads", "GET", "", {"uploads": "", "prefix": key})
    return [upload for name, upload in _parse(s3_xml.uploads_page, response).entries if name == key]


def list_parts(store: Access, key: str, upload: str) -> list[tuple[int, str]]:
    """List the number and ETag of each stored part. Raises UploadLost if the upload has ended."""

    def get(query: Mapping[str, str]) -> Response:
        response = store.ask(f"list the parts of {key!r}", "GET", key, query, accept=(200, 404))
        if response.status == 404:
            raise _upload_ended(store, key)
        return response

    parts: list[tuple[int, str]] = []
    # Presigned URLs list only the first page. Parts that are not listed are sent again.
    with IgnoreDenied(), suppress(EndlessListing):
        parts += list_entries(get, upload_query(upload), partial(_parse, s3_xml.parts_page))
    return parts


def complete(
    store: Access, key: str, upload: str, etags: Mapping[int, str], *, replace: bool
) -> tuple[str | None, str]:
    """Join the parts. Returns the ETag, or else None and the error code. Both may be empty."""
    action = f"complete an upload of {key!r}"
    response = store.ask(
        action,
        "POST",
        key,
        upload_query(upload),
        headers={} if replace else IF_ABSENT,
        body=s3_xml.complete_request(etags),
        accept=(200, 404, 409, 412),
    )
    etag, code = parse_completion(response)
    if is_full(response.status, code):  # the error may follow a status of 200
        raise response.error(store.bucket, action, code)
    return etag, {404: "NoSuchUpload", 409: "ConditionalRequestConflict"}.get(response.status, code)


def abort(store: Access, key: str, upload: str, until: float) -> None:
    """Delete an upload and its parts, if it exists."""
    action = f"abort an upload of {key!r}"
    store.ask(action, "DELETE", key, upload_query(upload), accept=(200, 204, 404), until=until)


def _upload_ended(store: Access, key: str) -> UploadLost:
    message = f"The upload of {key!r} in bucket {store.bucket!r} has ended."
    return UploadLost(message, "NoSuchUpload")


def _metadata_headers(metadata: Mapping[str, str]) -> dict[str, str]:
    return {METADATA_PREFIX + name: value for name, value in metadata.items()}


def _payload_headers(store: Access, payload: Payload) -> tuple[dict[str, str], dict[str, str]]:
    """Return the headers to sign, and the others."""
    length = {"Content-Length": str(payload.size)}
    checksum = {}
    if payload.md5 is not None:
        checksum["Content-MD5"] = base64.b64encode(bytes.fromhex(payload.md5)).decode()
    return (checksum, length) if store.can_sign else ({}, length | checksum)


def _parse[T](read: Callable[[bytes], T], response: Response) -> T:
    try:
        return read(response.body)
    except s3_xml.MalformedResponse:
        raise StoreRefused(
            "The store's response is not valid S3 XML: check that the endpoint is an S3 endpoint.",
            "MalformedAnswer",
        ) from None
