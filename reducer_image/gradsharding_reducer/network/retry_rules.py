"""Decide which responses to retry. Reducers, sites and coordinators all use these rules. No I/O."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from http.client import HTTPMessage
    from typing import Protocol

    class Received(Protocol):
        """A response, as either transport holds it."""

        @property
        def status(self) -> int:
            """The HTTP status."""

        @property
        def headers(self) -> Mapping[str, str] | HTTPMessage:
            """The headers. Lookups ignore case."""

        @property
        def body(self) -> bytes:
            """As much of the body as has been read."""

        @property
        def code(self) -> str:
            """The S3 error code, or empty."""


OUTAGE_STATUSES = frozenset({502, 503, 504, *range(520, 527), 530})
"""A gateway's statuses for an unreachable store. Those from 520 on are Cloudflare's."""

TRANSIENT_STATUSES = OUTAGE_STATUSES | {
    408,
    425,  # TLS early data: https://www.rfc-editor.org/rfc/rfc8470#section-5.2
    429,
    499,  # Traefik, for an upload that broke
    500,
}

TRANSIENT_CODES = frozenset(
    {
        "ClientDisconnect",  # R2, 400
        "ClientDisconnected",
        "IncompleteBody",
        "InternalError",
        "KMS.ThrottlingException",  # AWS with SSE-KMS, 400
        "RequestTimeout",
        "ServerBusy",
        "ServiceUnavailable",
        "SlowDown",
        "SlowDownRead",  # MinIO without a quorum of drives
        "SlowDownWrite",
        "ThrottlingException",
        "TooManyRequests",
        "XMinioBackendDown",  # 400
        "XMinioBucketMetadataNotInitialized",
        "XMinioIAMNotInitialized",
        "XMinioServerNotInitialized",
    }
)
"""Codes with a transient status are listed too, because DeleteObjects and CompleteMultipartUpload
can send them inside a 200. MinIO's are in https://github.com/minio/minio/blob/master/cmd/api-errors.go.

BadDigest is left to each writer, because a site must first check that its file is unchanged.
"""

_FULL_CODES = frozenset(
    {
        "InsufficientStorage",
        "QuotaExceeded",  # Ceph RGW, 403
        "XMinioAdminBucketQuotaExceeded",  # 400
        "XMinioStorageFull",
    }
)

FULL_ADVICE = "the store is full; free some space, or raise the quota"

ENCRYPTED_ETAG = "an encrypted ETag, which MinIO sends while its key server fails"

_ABOUT_THE_REQUEST = frozenset({405, 411, 413, 414, 431})
"""A proxy that sends these objects to the request itself, so it would reject every retry."""

_HTML_START = re.compile(rb"\s*<(!doctype html|html)", re.IGNORECASE)
_S3_ETAG = re.compile(r'(W/)?"?[0-9a-f]{32}(-[0-9]+)?"?')
_SEALED_ETAG = re.compile(r'"?200[01]0f00[0-9a-f]{88}"?')
"""An MD5 in a DARE 2.0 package, which starts with its version, cipher and length.
See https://github.com/minio/sio/blob/master/dare.go."""


def should_retry(response: Received, method: str, *, is_known_store: bool) -> bool:
    """Check whether the same request may get a better response later.

    Args:
        response: The response, of any status.
        method: The request's method.
        is_known_store: Whether a store is known to be at this address. If not, a web page usually
            means a wrong endpoint, which waiting does not fix.
    """
    if is_intercepted(response, method, is_known_store=is_known_store):
        return True
    # A 409 means that another write to the key was in progress. CompleteMultipartUpload, a POST,
    # cannot be repeated after that: the caller has to start a new upload.
    is_conflict = response.status == 409 and method != "POST"
    return is_conflict or is_transient(response) or has_encrypted_etag(response)


def has_encrypted_etag(response: Received) -> bool:
    """Check for an ETag that MinIO failed to decrypt, which makes an object look overwritten."""
    return _SEALED_ETAG.fullmatch(response.headers.get("ETag", "")) is not None


def is_transient(response: Received) -> bool:
    """Check whether the store was overloaded or out of reach, or the request broke on its way."""
    return response.status in TRANSIENT_STATUSES or response.code in TRANSIENT_CODES


def is_full(status: int | None, code: str) -> bool:
    """Check whether a write was rejected for lack of space or quota."""
    # https://www.rfc-editor.org/rfc/rfc4918#section-11.5
    return status == 507 or code in _FULL_CODES


def is_intercepted(response: Received, method: str, *, is_known_store: bool) -> bool:
    """Check whether something else has responded for the store, so a retry may succeed."""
    # Even from an unknown address: a process that starts during an outage would otherwise take
    # its series for a new one. For HEAD, the caller finds out with a GET.
    if is_bare_404(response) and method != "HEAD":
        return True
    if not is_known_store or response.status in _ABOUT_THE_REQUEST:
        return False
    if response.status == 412 and method == "GET":  # a cache evaluates If-Match itself
        return False
    return is_web_page(response)


def has_sign_of_s3(response: Received) -> bool:
    """Check for an error code or a request ID, which a gateway's own responses lack."""
    return bool(response.code) or "x-amz-request-id" in response.headers


def is_bare_404(response: Received) -> bool:
    """Check for a 404 without any sign of S3, which proves nothing about the key.

    A gateway sends one while it has no route to the store, or if it replaces the store's errors.
    For HEAD, which has no body, so does a store that sends no request ID or whose proxy strips it.
    """
    return response.status == 404 and not has_sign_of_s3(response)


def is_web_page(response: Received) -> bool:
    """Check whether a response is HTML without any sign of S3. A stored object may be HTML too."""
    if response.status == 206 or has_sign_of_s3(response):
        return False
    if _S3_ETAG.fullmatch(response.headers.get("ETag", "").strip()):
        return False
    content_type = response.headers.get("Content-Type", "").lower()
    return content_type.startswith("text/html") or _HTML_START.match(response.body) is not None


def describe_interception(response: Received) -> str:
    """Describe a response that did not come from the store, as the cause of an outage."""
    if is_web_page(response):
        return f"a proxy or gateway sent a web page, HTTP {response.status}"
    return f"HTTP {response.status} from a gateway or web server, not from an S3 store"
