"""The parts of S3's multipart protocol that the coordinator and the clients share."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from gradsharding._shared.store.wire import xml as s3_xml

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from gradsharding._shared.store.wire.response import Response


MIN_PART_BYTES = 5 << 20

MAX_LISTING_ENTRIES = 1_000_000
"""A longer listing is assumed to be endless."""


class EndlessListing(Exception):
    """A listing repeats a page or is too long. The argument is its last response."""


def upload_query(upload: str, part: int | None = None) -> dict[str, str]:
    """Build the query that addresses an upload, or one of its parts."""
    return {"uploadId": upload} | ({} if part is None else {"partNumber": str(part)})


def joined_etag(etags: Mapping[int, str]) -> str:
    """Derive an object's ETag from those of its parts, by number. Empty if they are not MD5s."""
    try:
        digests = b"".join(bytes.fromhex(etags[number]) for number in sorted(etags))
    except ValueError:
        return ""
    md5 = hashlib.md5(digests, usedforsecurity=False).hexdigest()
    return f"{md5}-{len(etags)}"


def list_entries[T](
    get: Callable[[Mapping[str, str]], Response],
    query: Mapping[str, str],
    parse: Callable[[Response], s3_xml.Page[T]],
) -> Iterator[T]:
    """Yield the entries of all pages of a listing. Raises EndlessListing."""
    after: Mapping[str, str] | None = {}
    entries = 0
    while after is not None:
        page = parse(response := get({**query, **after}))
        yield from page.entries
        entries += len(page.entries)
        if page.after == after or entries > MAX_LISTING_ENTRIES:
            raise EndlessListing(response)
        after = page.after


def parse_completion(response: Response) -> tuple[str | None, str]:
    """Return the ETag of a completed upload, or else None and the error code. Both may be empty."""
    if response.status == 200 and (etag := s3_xml.completed_etag(response.body)) is not None:
        return etag, ""
    # The store may find an error after sending 200, so the code comes from the body.
    return None, "PreconditionFailed" if response.status == 412 else s3_xml.error_code(
        response.body
    )
