"""Parse S3's XML responses, which are untrusted, and build the two XML request bodies."""

import html  # not xml.sax.saxutils, which loads HTTP and TLS with it
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import unquote_plus
from xml.etree import ElementTree

from gradsharding._shared.store import ObjectInfo

_CODE = re.compile(r"[A-Za-z0-9.:_-]{1,64}")


class MalformedResponse(ValueError):
    """A body is not the expected XML."""


@dataclass(frozen=True, slots=True)
class Page[T]:
    """One page of a listing. ``after`` is the query for the next page, or None on the last."""

    entries: Sequence[T]
    after: Mapping[str, str] | None


def parse(body: bytes) -> ElementTree.Element:
    """Parse a body and return its root element. Raises MalformedResponse.

    A DOCTYPE is rejected, so there are no entities to expand. Only UTF-8 is accepted, because
    another encoding could evade that check. UTF-16 without a byte order mark also decodes as
    UTF-8, and the parser would detect it by its NUL bytes.
    """
    try:
        text = body.decode("utf-8")
        if "<!DOCTYPE" in text or "\0" in text:
            raise MalformedResponse
        return ElementTree.fromstring(text)  # noqa: S314
    except UnicodeDecodeError, ElementTree.ParseError, ValueError:
        raise MalformedResponse from None


def name(element: ElementTree.Element) -> str:
    """Return the tag without its namespace, which differs between stores."""
    return element.tag.rpartition("}")[2]


def children(element: ElementTree.Element, tag: str) -> Iterator[ElementTree.Element]:
    return (child for child in element if name(child) == tag)


def text(element: ElementTree.Element, tag: str) -> str:
    """Return the text of the first child with this tag, or an empty string."""
    return next((child.text or "" for child in children(element, tag)), "")


MAX_ERROR_BYTES = 64 << 10


def error_code(body: bytes) -> str:
    """Return the error code in a body if it is well-formed. No other part of a body is shown."""
    if len(body) > MAX_ERROR_BYTES:
        return ""
    try:
        root = parse(body)
    except MalformedResponse:
        return ""
    code = text(root, "Code")
    return code if name(root) == "Error" and _CODE.fullmatch(code) else ""


def bare(etag: str) -> str:
    """Strip the quotes and any weak prefix from an ETag."""
    return etag.strip().removeprefix("W/").strip('"')


def rfc3339(moment: datetime) -> str:
    """Format a time in UTC, truncated to whole seconds like the Last-Modified header.

    A time without a zone is taken as UTC. Raises MalformedResponse if it is out of range in UTC.
    """
    try:
        utc = moment.astimezone(UTC) if moment.tzinfo else moment
    except OverflowError:
        raise MalformedResponse from None
    return f"{utc.replace(tzinfo=None).isoformat(timespec='seconds')}Z"


def objects_page(body: bytes) -> Page[ObjectInfo]:
    """Parse a ListObjectsV2 page requested with ``encoding-type=url``. Raises MalformedResponse.

    Keys are always decoded: SeaweedFS encodes them, but does not set ``EncodingType``.
    """
    root = _rooted(body, "ListBucketResult")
    objects = [
        ObjectInfo(
            key=unquote_plus(text(entry, "Key")),
            size=_number(text(entry, "Size")),
            etag=_etag(text(entry, "ETag")),
            last_modified=_whole_seconds(text(entry, "LastModified")),
        )
        for entry in children(root, "Contents")
    ]
    return Page(objects, _after(root, {"continuation-token": text(root, "NextContinuationToken")}))


def uploads_page(body: bytes) -> Page[tuple[str, str]]:
    """Parse a ListMultipartUploads page into (key, upload ID) pairs. Raises MalformedResponse.

    Request it without an encoding: SeaweedFS would declare one but not apply it.
    """
    root = _rooted(body, "ListMultipartUploadsResult")
    uploads = [(text(entry, "Key"), text(entry, "UploadId")) for entry in children(root, "Upload")]
    markers = {
        "key-marker": text(root, "NextKeyMarker"),
        "upload-id-marker": text(root, "NextUploadIdMarker"),
    }
    return Page(uploads, _after(root, markers))


def parts_page(body: bytes) -> Page[tuple[int, str]]:
    """Parse a ListParts page into (number, ETag) pairs. Raises MalformedResponse."""
    root = _rooted(body, "ListPartsResult")
    parts = [
        (_number(text(part, "PartNumber")), bare(text(part, "ETag")))
        for part in children(root, "Part")
    ]
    return Page(parts, _after(root, {"part-number-marker": text(root, "NextPartNumberMarker")}))


def upload_id(body: bytes) -> str:
    """Parse the upload ID from a CreateMultipartUpload response. Raises MalformedResponse."""
    upload = text(_rooted(body, "InitiateMultipartUploadResult"), "UploadId")
    if not 1 <= len(upload) <= 2048:
        raise MalformedResponse
    return upload


def completed_etag(body: bytes) -> str | None:
    """Parse the ETag from a 200 of CompleteMultipartUpload. Returns None if it holds an error."""
    try:
        return bare(text(_rooted(body, "CompleteMultipartUploadResult"), "ETag"))
    except MalformedResponse:
        return None


def delete_failures(body: bytes) -> list[str]:
    """Parse the error codes of the keys that DeleteObjects failed on. Raises MalformedResponse."""
    codes = [text(entry, "Code") for entry in children(_rooted(body, "DeleteResult"), "Error")]
    return [code if _CODE.fullmatch(code) else "unknown" for code in codes if code != "NoSuchKey"]


def complete_request(etags: Mapping[int, str]) -> bytes:
    """Build the body of CompleteMultipartUpload, with the parts in order."""
    parts = "".join(
        f"<Part><PartNumber>{number}</PartNumber><ETag>&quot;{html.escape(etag, quote=False)}&quot;</ETag></Part>"
        for number, etag in sorted(etags.items())
    )
    return f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()


def delete_request(keys: Sequence[str]) -> bytes:
    """Build the body of DeleteObjects in quiet mode, which reports only failures."""
    objects = "".join(f"<Object><Key>{_character_data(key)}</Key></Object>" for key in keys)
    return f"<Delete><Quiet>true</Quiet>{objects}</Delete>".encode()


def fits_xml(key: str) -> bool:
    """Check whether XML 1.0 can represent a key. It cannot encode most control characters."""
    return re.search(r"[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]", key) is None


def _character_data(key: str) -> str:
    escaped = html.escape(key, quote=False)
    return escaped.replace("\r", "&#13;").replace("\n", "&#10;").replace("\t", "&#9;")


def _rooted(body: bytes, tag: str) -> ElementTree.Element:
    root = parse(body)
    if name(root) != tag:
        raise MalformedResponse
    return root


def _number(digits: str) -> int:
    if not re.fullmatch(r"[0-9]{1,19}", digits):
        raise MalformedResponse
    return int(digits)


def _etag(quoted: str) -> str:
    """Validate an ETag that will be sent back in an If-Match header."""
    etag = bare(quoted)
    if not (etag.isascii() and etag.isprintable()):
        raise MalformedResponse
    return etag


def _whole_seconds(moment: str) -> str:
    try:
        return rfc3339(datetime.fromisoformat(moment))
    except ValueError:
        raise MalformedResponse from None


def _after(root: ElementTree.Element, markers: dict[str, str]) -> dict[str, str] | None:
    if text(root, "IsTruncated") != "true":
        return None
    if not any(markers.values()):
        raise MalformedResponse
    return {marker: value for marker, value in markers.items() if value}
