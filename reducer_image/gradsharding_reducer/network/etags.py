"""Detect a corrupted upload from the ETag in the store's response.

A URL that was presigned before its body existed cannot carry a checksum, and AWS S3 rejects an
unsigned ``Content-MD5``. The reducer and URL-only clients compare the returned ETag instead.
"""

import re
from collections.abc import Callable

_MD5 = re.compile(r"[0-9a-f]{32}")


def etag_mismatch(etag: str, md5_hex: str, get_header: Callable[[str], str | None]) -> bool:
    """Check whether the response to PutObject or UploadPart shows that other bytes were stored.

    An ETag is no evidence if it does not have the form of an MD5 (MinIO with ``--no-compat``, for
    example), or if the response declares SSE-C or any server-side encryption but SSE-S3. SSE-S3
    (``AES256``) is the default on AWS and keeps the plaintext's MD5 as the ETag, as on MinIO.

    Args:
        etag: The returned ETag, with or without quotes.
        md5_hex: The hexadecimal MD5 of the body that was sent.
        get_header: Returns a response header by its lowercase name, or None.

    Returns:
        True if the body must be sent again.
    """
    returned = etag.removeprefix("W/").strip('"').lower()
    if returned == md5_hex.lower() or not _MD5.fullmatch(returned):
        return False
    if get_header("x-amz-server-side-encryption-customer-algorithm"):
        return False
    return (get_header("x-amz-server-side-encryption") or "AES256").upper() == "AES256"
