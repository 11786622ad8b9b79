"""Presign the upload of an update, for access documents and for URL files."""

from collections.abc import Callable, Mapping

from gradsharding._shared.documents.urls import (
    Multipart,
    ObjectLocation,
    UpdateUrls,
)
from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES, upload_query
from gradsharding._shared.transfer_sizes import (
    MAX_PARTS,
    MAX_PUT_BYTES,
    PART_BYTES,
    part_size,
    portable_part,
)

_TARGET_PARTS = 256
"""Large updates get larger parts instead of more, to keep the URL file small."""
_MAX_PART_BYTES = 512 << 20
"""A site must repeat a whole part if its connection breaks."""


def update_urls(
    sign: Callable[[str, ObjectLocation, Mapping[str, str]], str],
    number: int | None,
    location: ObjectLocation,
    up_to: int | None,
    upload: str | None,
    max_request_bytes: int | None = None,
    *,
    prefers_one_put: bool = False,
) -> UpdateUrls:
    """Sign the PUT of an update and, if ``upload`` was started, its parts for ``up_to`` bytes."""
    multipart = None
    if up_to is not None and upload is not None:
        part_bytes, count = part_layout(up_to, max_request_bytes)
        parts = (
            sign("PUT", location, upload_query(upload, part_number))
            for part_number in range(1, count + 1)
        )
        complete, listing = (
            sign(method, location, upload_query(upload)) for method in ("POST", "GET")
        )
        multipart = Multipart(
            upload, part_bytes, tuple(parts), complete, listing, is_fallback=prefers_one_put
        )
    return UpdateUrls(number, location.bucket, location.key, sign("PUT", location, {}), multipart)


def part_layout(up_to: int, max_request_bytes: int | None = None) -> tuple[int, int]:
    """Return the part size and count for an update of up to ``up_to`` bytes."""
    part_bytes = _default_part(up_to)
    if max_request_bytes is not None:
        part_bytes = min(part_bytes, max_request_bytes)
    count = max(1, -(-up_to // part_bytes))
    return part_bytes, min(count, MAX_PARTS)


def _default_part(up_to: int) -> int:
    if up_to <= MAX_PUT_BYTES:  # few URLs, since a member has them for every open round
        return part_size(up_to)
    preferred = -(-up_to // _TARGET_PARTS)
    part_bytes = min(max(PART_BYTES, -(-preferred // (1 << 20)) << 20), _MAX_PART_BYTES)
    return max(part_bytes, MIN_PART_BYTES, portable_part(up_to))
