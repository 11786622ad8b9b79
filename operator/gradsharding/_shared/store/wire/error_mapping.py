"""Build user-facing errors for failed store requests, with the endpoint, bucket and a fix.

Nothing from a response is shown except its error code and region, both validated. Its message
only selects the advice.
"""

import re

from gradsharding.errors import StoreNotWritable, StoreRefused, StoreUnreachable
from gradsharding_reducer.network.retry_rules import FULL_ADVICE, is_full

TOO_MANY_HEADERS = "TooManyHeaders"
"""Not an S3 code. Any writer can give an object more metadata than an HTTP client will read."""

UNRESOLVED = "the host name does not resolve"
"""The cause of a failed connection of the operator, whose stores are usually Services."""

UNTRUSTED = "its certificate is not trusted"
"""Starts the cause of an outage of a store that was trusted before."""

FORWARD_HOST = "forward the Host header unchanged (in nginx, proxy_set_header Host $http_host)"
"""Signatures cover that header, and nginx rewrites it by default."""

FORWARD_ERRORS = (
    "pass on the store's error responses unchanged (nginx: proxy_intercept_errors off; Traefik: no "
    "errors middleware)"
)
"""A gateway's own 404 for a missing key looks like the one that it sends without a route."""

_TOO_LARGE = (
    "the request is too large for the store or for a proxy in front of it; raise the proxy's limit "
    "on request bodies, such as nginx's client_max_body_size, above the size of an upload's parts"
)

_ADVICE = {
    "EntityTooLarge": _TOO_LARGE,
    TOO_MANY_HEADERS: "the response has too many headers; upload the object with less metadata",
    "InvalidAccessKeyId": "unknown access key; check the access key configured for this store",
    "SignatureDoesNotMatch": (
        "the secret key does not match the access key, or a gateway changed the request; check the "
        f"secret key, and have any gateway {FORWARD_HOST}"
    ),
    "ExpiredToken": "the session token has expired; refresh the temporary credentials",
    "InvalidToken": "the session token is invalid; refresh the temporary credentials",
    "NoSuchBucket": "the bucket does not exist; create it, or fix the bucket name",
    "AccessDenied": "permission denied; grant the credentials this permission",
    "RequestTimeTooSkewed": "the clock skew is too large; correct this machine's clock",
    "InvalidObjectState": "the object is archived; restore it first",
    "BadDigest": "checksum mismatch; the content changed during the upload, or a proxy corrupts it",
    "InvalidRange": "the requested range extends beyond the end of the object",
    "NotImplemented": "the operation is not supported; use a store that implements it",
    "NoSuchUpload": (
        "the upload was completed or aborted; restart it, with new URLs if you use a URL file"
    ),
    **dict.fromkeys(
        ("MethodNotAllowed", "HTTP 405"),
        "method not allowed; check that the endpoint is not read-only or a plain web server",
    ),
    "MalformedAnswer": "invalid S3 response; check that the endpoint is an S3 endpoint",
}
_ADVICE_BY_MESSAGE = {
    ("AccessDenied", "service control policy"): (
        "a service control policy denies this, and no IAM policy can override it; use a region "
        "that the account allows, or ask the administrator of your AWS organization"
    ),
    ("InvalidArgument", "Part number must be"): (
        "the upload has more parts than the store allows; use larger parts, or the default size"
    ),
}
"""Causes that share their code with others, by that code and a phrase of the message."""

_UNKNOWN = "check the endpoint, the bucket name and the permissions"
_READS = ("read ", "inspect ")
"""Prefixes of the actions that read an object. Without s3:ListBucket, S3 reports a missing object
as AccessDenied."""

_TRY_HTTPS = "the endpoint may require https://; "
_OTHER_SCHEME = {
    ("https", "TLS failed"): "the endpoint may require http://; ",
    ("http", "the connection broke"): _TRY_HTTPS,
}
"""Hints at a wrong scheme, by the endpoint's scheme and the cause of the failure."""

_WRONG_REGION = frozenset(
    {"AuthorizationHeaderMalformed", "AuthorizationQueryParametersError", "PermanentRedirect"}
)
_REGION = re.compile(r"[a-z0-9-]{1,64}")


class WriteFailed(StoreUnreachable):
    """The store itself kept responding to a write with InternalError, as MinIO may on a full disk."""


class NoWriteQuorum(StoreUnreachable):
    """MinIO lacks the drives for a write. That is an outage, or concerns only one multipart upload."""


def without_token(text: str) -> str:
    """Hide the random part of the key of a member's access document, which is a secret."""
    return re.sub(r"/\.[0-9a-f]{32}\.json", "/.[hidden].json", text)


def _purpose(action: str, bucket: str) -> str:
    """Describe a request. ``bucket`` is empty for an invitation's URL, which need not reveal it."""
    purpose = without_token(action)
    return f"{purpose} in bucket {bucket!r}" if bucket else purpose


def rejection_error(
    origin: str,
    bucket: str,
    action: str,
    status: int,
    code: str,
    region: str = "",
    route: str = "",
    body: bytes = b"",
) -> StoreRefused:
    """Build the error for a request that the store rejected.

    The caller validates ``code``; ``region`` is validated here. ``route`` is a sentence that names
    the proxy, if any. ``body`` is the response's, and is never shown.
    """
    if status in (301, 302, 307, 308) and not code and not region:
        hint = _TRY_HTTPS if origin.startswith("http://") else ""
        why = f"a proxy or gateway redirected the request; {hint}{_UNKNOWN}"
    elif code in _WRONG_REGION or status in (301, 307, 308):
        if _REGION.fullmatch(region):  # a retry signed for it was rejected too
            why = f"the bucket is in another region ({region}); use an endpoint in that region"
        else:
            why = "the bucket is in another region; set the store's region to the bucket's"
    elif is_full(status, code):
        why = FULL_ADVICE
    elif advice := _advice_by_message(code, body):
        why = advice
    else:
        fallback = _TOO_LARGE if status == 413 else _UNKNOWN
        why = _ADVICE.get(code or f"HTTP {status}", fallback)
        if code == "AccessDenied" and action.startswith(_READS):
            why += ", or s3:ListBucket if the object may be missing"
        if status == 400 and not code and origin.startswith("http://"):
            why = f"{_TRY_HTTPS}{_UNKNOWN}"
    shown = code or f"HTTP {status}"
    is_read_only = status == 405 and not action.startswith((*_READS, "list "))
    kind = StoreNotWritable if is_read_only or is_full(status, code) else StoreRefused
    return kind(
        f"The store {origin} rejected the request to {_purpose(action, bucket)} "
        f"({shown}): {why}.{route}",
        code or f"HTTP{status}",
    )


def wrong_region(code: str, region: str) -> str:
    """Describe presigned URLs that the store rejects for their region, or return an empty string."""
    if code not in _WRONG_REGION:
        return ""
    named = f" ({region})" if _REGION.fullmatch(region) else ""
    return (
        f"are not signed for the store's region{named}, which the coordinator must set as "
        "store.region"
    )


def _advice_by_message(code: str, body: bytes) -> str | None:
    for (wanted, phrase), advice in _ADVICE_BY_MESSAGE.items():
        if code == wanted and phrase.encode() in body:
            return advice
    return None


def outage_hint(cause: str) -> str:
    """Return the advice for an outage that a certificate or a gateway's 404 causes, if it is one."""
    if cause.startswith(UNTRUSTED):
        return "if this lasts, the store needs a valid certificate, or you must trust its new CA; "
    if "HTTP 404" not in cause:
        return ""
    return f"if this lasts, the gateway needs a route to the store, and must {FORWARD_ERRORS}; "


def unreachable_error(
    origin: str, bucket: str, action: str, cause: str, route: str = "", *, key: str = ""
) -> StoreUnreachable:
    """Build the error for a request that got no response, or only transient errors."""
    hint = _OTHER_SCHEME.get((origin.partition(":")[0], cause.partition(":")[0]), "")
    if cause == UNRESOLVED:
        hint = "the host of a Service is SERVICE.NAMESPACE.svc; "
    hint += outage_hint(cause)
    kind = NoWriteQuorum if cause == "SlowDownWrite" else StoreUnreachable
    error = kind(
        f"The store {origin} is unreachable or failed to {_purpose(action, bucket)} "
        f"({cause}): {hint}check the endpoint and that the store is running, then "
        f"retry.{route}"
    )
    error.code = cause
    error.bucket = bucket
    error.key = key
    return error


def write_error(origin: str, bucket: str, action: str) -> WriteFailed:
    """Build the error for a write that a reachable store failed to carry out."""
    return WriteFailed(
        f"The store {origin} failed to {_purpose(action, bucket)} (InternalError): check whether "
        "the store is full or its disk is read-only, and read its log."
    )
