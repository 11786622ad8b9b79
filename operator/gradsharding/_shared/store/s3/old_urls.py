"""Find out whether the keys that signed a stored URL still work.

The URL itself is the evidence, so no digest of a secret key has to be stored.
"""

from urllib.parse import parse_qsl, urlsplit

from gradsharding._shared.store.s3.signing import is_signed_with
from gradsharding._shared.store.s3.transport import REQUEST_LIFETIME, Transport
from gradsharding._shared.store.wire.requests import Request

_REJECTED = (401, 403)


def rejects_url(transport: Transport, key: str, url: str) -> bool:
    """Return whether the store is known to reject a presigned GET of ``key``. Raises StoreError."""
    stored = urlsplit(url)
    query = dict(parse_qsl(stored.query))
    if "X-Amz-Credential" not in query or "X-Amz-Security-Token" in query:
        return False  # sites keep a fallback for a URL from temporary credentials
    credentials = transport.credentials.retrieve()
    if is_signed_with(url, credentials):
        return False
    # Only the query is reused: a stored document must not choose the host that a runner contacts.
    own = urlsplit(transport.sign("GET", key, {}, REQUEST_LIFETIME, immediate=True))
    probe = own._replace(query=stored.query).geturl()
    request = Request(f"check a URL for {key!r}", "GET", {"Range": "bytes=0-0"})
    response = transport.sender.send(request, transport.bucket, lambda: probe)
    if response.status not in _REJECTED:
        return False
    if probe == url:
        return True
    # A signature for the public endpoint never matches here, so the rejection alone proves nothing.
    has_new_secret = query["X-Amz-Credential"].startswith(f"{credentials.access_key}/")
    return has_new_secret or response.code == "InvalidAccessKeyId"
