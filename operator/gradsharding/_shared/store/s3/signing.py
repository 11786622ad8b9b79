"""Sign requests with AWS Signature Version 4, using only the standard library.

Algorithm: https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-query-string-auth.html
"""

from __future__ import annotations

import hashlib
import hmac
from datetime import datetime
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qsl, quote, urlsplit

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import timedelta

    from gradsharding._shared.store.credentials import Credentials

_ALGORITHM = "AWS4-HMAC-SHA256"
_UNSIGNED_PAYLOAD = "UNSIGNED-PAYLOAD"
_STAMP = "%Y%m%dT%H%M%SZ"
_PATH_CHARACTERS = "/-_.~"


class UnsignedRequest(NamedTuple):
    """What to sign. ``path`` is not percent-encoded, and ``headers`` must be sent as given."""

    method: str
    origin: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]


def presign(
    request: UnsignedRequest,
    credentials: Credentials,
    region: str,
    now: datetime,
    lifetime: timedelta,
) -> str:
    """Presign one request, valid for ``lifetime`` from ``now`` (UTC)."""
    stamp = now.strftime(_STAMP)
    headers = _canonical_headers(request)
    query = {
        **request.query,
        "X-Amz-Algorithm": _ALGORITHM,
        "X-Amz-Credential": f"{credentials.access_key}/{_scope(region, stamp)}",
        "X-Amz-Date": stamp,
        "X-Amz-Expires": str(int(lifetime.total_seconds())),
        "X-Amz-SignedHeaders": ";".join(headers),
    }
    if credentials.session_token:
        query["X-Amz-Security-Token"] = credentials.session_token
    path = quote(request.path, safe=_PATH_CHARACTERS)
    pairs = _canonical_query(*query.items())
    canonical = _canonical_request(request.method, path, pairs, headers, _UNSIGNED_PAYLOAD)
    signature = _signature(canonical, credentials, region, stamp)
    return f"{request.origin}{path}?{pairs}&X-Amz-Signature={signature}"


def is_signed_with(url: str, credentials: Credentials) -> bool:
    """Return whether ``presign`` made this URL for a GET without headers, with these keys."""
    parts = urlsplit(url)
    query = dict(parse_qsl(parts.query))
    try:
        signature = query.pop("X-Amz-Signature")
        access_key, _, region, _, _ = query["X-Amz-Credential"].rsplit("/", 4)
        signed_at = datetime.fromisoformat(query["X-Amz-Date"])
    except KeyError, ValueError:
        return False
    headers = {"host": parts.netloc}
    pairs = _canonical_query(*query.items())
    canonical = _canonical_request("GET", parts.path, pairs, headers, _UNSIGNED_PAYLOAD)
    expected = _signature(canonical, credentials, region, signed_at.strftime(_STAMP))
    return (access_key, signature) == (credentials.access_key, expected)


def authorize(
    request: UnsignedRequest, credentials: Credentials, region: str, now: datetime
) -> tuple[str, dict[str, str]]:
    """Sign one request with an Authorization header, and return its URL and headers.

    The names in ``request.headers`` must be in lower case.
    """
    stamp = now.strftime(_STAMP)
    headers = {
        "x-amz-content-sha256": _UNSIGNED_PAYLOAD,
        "x-amz-date": stamp,
        **request.headers,
    }
    if credentials.session_token:
        headers["x-amz-security-token"] = credentials.session_token
    signed = _canonical_headers(request._replace(headers=headers))
    path = quote(request.path, safe=_PATH_CHARACTERS)
    pairs = _canonical_query(*request.query.items())
    payload = headers["x-amz-content-sha256"]
    canonical = _canonical_request(request.method, path, pairs, signed, payload)
    headers["authorization"] = (
        f"{_ALGORITHM} Credential={credentials.access_key}/{_scope(region, stamp)}, "
        f"SignedHeaders={';'.join(signed)}, "
        f"Signature={_signature(canonical, credentials, region, stamp)}"
    )
    return f"{request.origin}{path}?{pairs}".removesuffix("?"), headers


def _canonical_headers(request: UnsignedRequest) -> dict[str, str]:
    headers = {"host": request.origin.partition("://")[2]}
    for name, value in request.headers.items():
        headers[name.lower()] = " ".join(value.split())
    return dict(sorted(headers.items()))


@lru_cache(maxsize=16)  # most requests of one second differ only in their paths
def _canonical_query(*parameters: tuple[str, str]) -> str:
    pairs = sorted((_encoded(name), _encoded(value)) for name, value in parameters)
    return "&".join(f"{name}={value}" for name, value in pairs)


def _canonical_request(
    method: str, path: str, query: str, headers: Mapping[str, str], payload: str
) -> str:
    lines = [f"{name}:{value}" for name, value in headers.items()]
    return "\n".join((method, path, query, *lines, "", ";".join(headers), payload))


def _scope(region: str, stamp: str) -> str:
    day = stamp.partition("T")[0]
    return f"{day}/{region}/s3/aws4_request"


def _signature(canonical: str, credentials: Credentials, region: str, stamp: str) -> str:
    scope = _scope(region, stamp)
    digest = hashlib.sha256(canonical.encode()).hexdigest()
    signature = _keyed_hmac(credentials.secret_key, scope).copy()
    signature.update(f"{_ALGORITHM}\n{stamp}\n{scope}\n{digest}".encode())
    return signature.hexdigest()


@lru_cache(maxsize=64)
def _keyed_hmac(secret_key: str, scope: str) -> hmac.HMAC:
    """Return an HMAC with the key of one day and region. It is shared, so callers must copy it.

    Deriving the key takes four of a signature's five HMACs.
    """
    key = f"AWS4{secret_key}".encode()
    for piece in scope.split("/"):
        key = hmac.digest(key, piece.encode(), "sha256")
    return hmac.new(key, digestmod="sha256")


@lru_cache(maxsize=64)
def _encoded(text: str) -> str:
    """Percent-encode a name or value. The hundreds of URLs of a round share nearly all of them."""
    return quote(text, safe="-_.~")
