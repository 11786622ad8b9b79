"""Detect a gateway that blocks the coordinator's methods, which would fail most checks slowly."""

from gradsharding._shared.store.checks.bench import LIFETIME, Bench, Broken, Fact, Untried
from gradsharding._shared.store.s3.multipart import upload_query
from gradsharding._shared.store.wire import xml as s3_xml
from gradsharding._shared.store.wire.connections import NoResponse
from gradsharding._shared.store.wire.requests import MAX_BODY

_TIMEOUTS = (5.0, 10.0)


def _post_reaches_store(bench: Bench) -> None:
    """Complete an upload that does not exist: any S3 error proves that the request arrived."""
    if bench.connections is None:
        raise Untried("this connection sends no such request")
    url = bench.bucket.presign("POST", f"{bench.prefix}x", LIFETIME, upload_query("missing"))
    body = s3_xml.complete_request({1: "0" * 32})
    try:
        response = bench.connections.send("POST", url, {}, body, MAX_BODY, _TIMEOUTS)
    except NoResponse as error:
        raise Untried(error.cause) from None
    is_from_store = bool(response.code) or "x-amz-request-id" in response.headers
    if response.status in (403, 404, 405) and not is_from_store:
        raise Broken(f"a gateway at {response.origin} rejected a POST with HTTP {response.status}")


METHODS = Fact(
    "methods",
    "The coordinator's POST requests reach the store.",
    "make the gateway allow GET, HEAD, PUT, POST and DELETE (nginx: limit_except; Traefik: Method "
    "in the router's rule), or use it only as store.publicEndpoint",
    _post_reaches_store,
)
