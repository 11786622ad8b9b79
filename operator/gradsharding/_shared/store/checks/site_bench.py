"""Send the checks of shielding to the sites' address, where a proxy may reject what the store allows."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from gradsharding._shared.store.checks.bench import LIFETIME, Bench
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.connections import Connections, NoResponse
from gradsharding._shared.store.wire.requests import MAX_BODY
from gradsharding.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Mapping

    import urllib3

_TIMEOUTS = (3.0, 10.0)
"""To connect and to read. A firewall that admits only the sites may drop our packets."""


def as_site(bench: Bench) -> Bench:
    """Return a bench that signs for the sites' address, if an ordinary PUT succeeds there.

    Otherwise, return ``bench``. Use the result only to sign and send, because a gateway need not
    forward the coordinator's other requests.
    """
    if bench.public_endpoint is None or bench.connections is None:
        return bench
    with suppress(NoResponse, StoreError):
        public = bench.bucket.reached_at(bench.public_endpoint)
        assert isinstance(public, S3Bucket)
        key = f"{bench.prefix}ordinary"
        url = public.presign_put(key, LIFETIME)
        response = bench.connections.send("PUT", url, {}, b"x", MAX_BODY, _TIMEOUTS)
        if response.status == 200 and bench.bucket.get(key) == b"x":  # a login page says 200 too
            web = _SiteClient(bench.connections)
            return replace(bench, bucket=public, web=web, authorize=public.authorize)
    return bench


@dataclass(frozen=True, slots=True)
class _SiteClient:
    """Unlike a bench's own client, it chooses the proxy for each address."""

    connections: Connections

    def request(
        self, method: str, url: str, *, body: bytes | None, headers: Mapping[str, str]
    ) -> urllib3.BaseHTTPResponse:
        import urllib3

        try:
            response = self.connections.send(method, url, headers, body or b"", MAX_BODY, _TIMEOUTS)
        except NoResponse as error:
            raise urllib3.exceptions.HTTPError(error.cause) from None
        return urllib3.HTTPResponse(response.body, response.headers, response.status)
