"""Checks of the address that sites use, which name the gateway's setting behind a failure."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from gradsharding._shared.store.checks.bench import (
    BODY_LIMIT_FIX,
    LIFETIME,
    Bench,
    Broken,
    Fact,
    Inconclusive,
    Untried,
    same,
)
from gradsharding._shared.store.s3.multipart import upload_query
from gradsharding._shared.store.wire import xml as s3_xml
from gradsharding._shared.store.wire.connections import NoResponse, TimedOut
from gradsharding._shared.store.wire.error_mapping import FORWARD_ERRORS
from gradsharding._shared.store.wire.requests import MAX_BODY
from gradsharding._shared.store.wire.tls import UnknownCa
from gradsharding._shared.text import format_bytes
from gradsharding.errors import StoreRefused

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from gradsharding._shared.store import Bucket
    from gradsharding._shared.store.wire.response import Response

ADDRESS_CHECK = "site-address"

_CONTENT = b"0123456789"
_BLOCK_BYTES = 64 << 10
_TRAEFIK_SECONDS = 60

_HOST = (
    "make the gateway forward the Host header with its port, and the path, unchanged (nginx: "
    "proxy_set_header Host $http_host; Traefik: passHostHeader: true)"
)
_ROUTE = (
    "make the gateway route every path of this host to the store's S3 port, without a redirect or "
    "a login (nginx: location / and proxy_pass; Traefik: the router's rule and service)"
)
_METHODS = (
    "make the gateway allow GET, PUT and POST (nginx: limit_except; Traefik: Method in the "
    "router's rule)"
)
_HEADERS = (
    "make the gateway forward Range, If-Match, If-None-Match and ETag (nginx: check "
    "proxy_set_header and proxy_hide_header, and set proxy_cache off; Traefik: check the headers "
    "middleware)"
)
_CACHE = "turn off the gateway's cache for this host (nginx: proxy_cache off)"
_ERRORS = f"make the gateway {FORWARD_ERRORS}"
_CERTIFICATE = "give the gateway a current certificate for this host name, with its full chain"
_TIME_LIMIT = (
    "lift the gateway's time limit for a request (Traefik: set the entry point's "
    "transport.respondingTimeouts.readTimeout to 0)"
)


@dataclass(slots=True)
class SitePath:
    """One run of the checks. They are skipped unless the first one reaches the store.

    Attributes:
        endpoint: The address that sites use, or None for the bench's own.
        request_bytes: The size of a site's largest request, or None if it is unknown.
        timeouts: The connect and read timeouts in seconds.
    """

    endpoint: str | None = None
    request_bytes: int | None = None
    timeouts: tuple[float, float] = (10.0, 60.0)
    _is_reached: bool = False
    _unknown_ca: str = ""

    def quick_facts(self) -> tuple[Fact, ...]:
        """Return the checks that ``invite`` runs too."""
        return (
            Fact(ADDRESS_CHECK, "A presigned URL works at the address that sites use.",
                 _ROUTE, self._address),
            Fact("site-certificate", "The certificate at that address, if any, is trusted.",
                 _CERTIFICATE, self._certificate,
                 without="only sites that have the CA's certificate can connect"),
            Fact("site-cache", "No cache hides a changed object from sites.",
                 _CACHE, self._cache),
            Fact("site-missing-key", "No gateway replaces the store's response for a missing key.",
                 _ERRORS, self._missing_key),
            Fact("site-upload", "A site's largest request is accepted.",
                 _METHODS, self._upload),
        )  # fmt: skip

    def facts(self) -> tuple[Fact, ...]:
        """Return all checks, in the order in which they must run."""
        return (
            *self.quick_facts(),
            Fact("site-headers", "Gateways forward range, conditional and ETag headers.",
                 _HEADERS, self._headers),
            Fact("site-parts", "A site can complete an upload in parts.",
                 _METHODS, self._parts,
                 without="a site must send each update in one request"),
            Fact("site-time-limit", "Gateways wait for a slow site's largest request.",
                 _TIME_LIMIT, self._time_limit,
                 without="slow sites lose time on uploads that are cut off"),
        )  # fmt: skip

    def _address(self, bench: Bench) -> None:
        key = f"{bench.prefix}x"
        bench.bucket.put(key, _CONTENT)
        public = self._public(bench)
        try:
            response = self._send(bench, "GET", public.presign_get(key, None, LIFETIME))
        except NoResponse as error:
            if "WRONG_VERSION_NUMBER" in error.cause:
                raise Broken(f"{public.origin} does not speak TLS", _CERTIFICATE) from None
            raise _out_of_reach(public.origin, error.cause) from None
        except UnknownCa as error:  # the sites may know it
            self._unknown_ca = str(error)
            raise Untried(f"this machine does not trust {public.origin}") from None
        except StoreRefused as error:
            if error.code == "CertificateNotTrusted":  # no site accepts a wrong name or date
                raise Broken(str(error), _CERTIFICATE) from None
            raise Untried(str(error)) from None
        # A gateway may admit only the sites' networks, and this machine's proxy may have no route.
        is_blocked = response.status == 403 or (bool(response.route) and response.status >= 500)
        if is_blocked and not response.code:
            raise _out_of_reach(public.origin, f"HTTP {response.status}")
        _expect_success("a GET", response, _ROUTE)
        if response.body != _CONTENT:
            raise Broken(f"{public.origin} returned something other than the stored object")
        self._is_reached = True

    def _certificate(self, _bench: Bench) -> None:
        if self._unknown_ca:
            raise Broken(self._unknown_ca)
        self._require_address()

    def _cache(self, bench: Bench) -> None:
        key = f"{bench.prefix}latest.json"
        url = self._url(bench, "GET", key)
        for content in (b"1", b"2"):
            bench.bucket.put(key, content)
            response = self._request(bench, "GET", url)
            _expect_success("a GET", response, _ROUTE)
            if response.body != content:
                raise Broken(f"{response.origin} returned the old content of a changed document")

    def _missing_key(self, bench: Bench) -> None:
        url = self._url(bench, "GET", f"{bench.prefix}missing")
        response = self._request(bench, "GET", url)
        if response.status == 404 and not response.is_bare_404:
            return
        if response.code == "AccessDenied":  # AWS, without s3:ListBucket
            return
        # The check is repeated, because the gateway may have lost its route for a moment.
        raise Inconclusive(
            f"a GET of a missing key at {response.origin} returned HTTP {response.status} without "
            "the store's NoSuchKey error, so sites cannot tell that a key is absent"
        )

    def _upload(self, bench: Bench) -> None:
        url = self._url(bench, "PUT", f"{bench.prefix}x")
        # A small body comes first, since a gateway may hang up on a large one without a response.
        _expect_success("a PUT", self._request(bench, "PUT", url, _CONTENT), _METHODS)
        size = self._known_size()
        what = f"a PUT of {format_bytes(size)}"
        started = time.monotonic()
        try:
            response = self._send(bench, "PUT", url, _blocks(size), {"Content-Length": str(size)})
        except TimedOut as error:
            raise Untried(f"{what} to {error.origin} timed out") from None
        except NoResponse:
            pass
        else:
            # Traefik reports its time limit as 499, 502 or 504, if it responds at all.
            if response.code or not response.is_transient:
                fix = f"{BODY_LIMIT_FIX}, or set spec.maxRequestMiB below it"
                _expect_success(what, response, fix)
                return
        raise Inconclusive(
            f"{what} was cut off after {time.monotonic() - started:.0f} s, but a small one works",
            f"{_TIME_LIMIT}, or {BODY_LIMIT_FIX}",
        )

    def _headers(self, bench: Bench) -> None:
        key = f"{bench.prefix}x"
        get = self._url(bench, "GET", key)
        put = self._url(bench, "PUT", key)
        # Like a model, and unlike the coordinator's documents, this object may be cached.
        _expect_success("a PUT", self._request(bench, "PUT", put, _CONTENT), _METHODS)
        ranged = self._request(bench, "GET", get, headers={"Range": "bytes=2-4"})
        same("the status of a GET with Range", ranged.status, 206)
        if not ranged.etag:
            raise Broken("the response to a GET has no ETag")
        pinned = self._request(bench, "GET", get, headers={"If-Match": f'"{"0" * 32}"'})
        same("the status of a GET with a wrong If-Match", pinned.status, 412)
        repeated = self._request(bench, "PUT", put, b"other", {"If-None-Match": "*"})
        same("the status of a second PUT with If-None-Match", repeated.status, 412)

    def _parts(self, bench: Bench) -> None:
        self._require_address()
        key = f"{bench.prefix}x"
        upload = bench.begin(key)
        part_url = self._url(bench, "PUT", key, upload_query(upload, 1))
        part = self._request(bench, "PUT", part_url, _CONTENT)
        _expect_success("a PUT", part, _METHODS)
        if not part.etag:
            raise Broken("the response to a part has no ETag", _HEADERS)
        url = self._url(bench, "POST", key, upload_query(upload))
        body = s3_xml.complete_request({1: part.etag})
        _expect_success("a POST", self._request(bench, "POST", url, body), _METHODS)

    def _time_limit(self, _bench: Bench) -> None:
        """Only waiting reveals a limit, so say whom the commonest one would stop."""
        size = self._known_size()
        megabits = size * 8 / 1e6 / _TRAEFIK_SECONDS
        raise Untried(
            f"not measured. Within Traefik's default of {_TRAEFIK_SECONDS} s, {format_bytes(size)} "
            f"needs {max(megabits, 0.1):.1f} Mbit/s per connection. For slower sites, {_TIME_LIMIT}"
        )

    def _known_size(self) -> int:
        if self.request_bytes is None:
            raise Untried("the size of an update is unknown without a stored spec.initialModel")
        return self.request_bytes

    def _require_address(self) -> None:
        if not self._is_reached:
            raise Untried(f"{ADDRESS_CHECK} has not passed")

    def _public(self, bench: Bench) -> Bucket:
        return bench.bucket.reached_at(self.endpoint) if self.endpoint else bench.bucket

    def _url(self, bench: Bench, method: str, key: str, query: Mapping[str, str] = {}) -> str:
        self._require_address()
        return self._public(bench).presign(method, key, LIFETIME, query)

    def _request(
        self,
        bench: Bench,
        method: str,
        url: str,
        body: bytes | None = None,
        headers: Mapping[str, str] = {},
    ) -> Response:
        """Send a small request to an address that has responded before."""
        with suppress(NoResponse):
            response = self._send(bench, method, url, body, headers)
            if not response.is_transient:
                return response
        raise Inconclusive(f"a {method} got no response or a server error", _ROUTE)

    def _send(
        self,
        bench: Bench,
        method: str,
        url: str,
        body: bytes | Iterator[bytes] | None = None,
        headers: Mapping[str, str] = {},
    ) -> Response:
        if bench.connections is None:
            raise Untried("this connection reaches only the store's own address")
        return bench.connections.send(method, url, headers, body, MAX_BODY, self.timeouts)


def _expect_success(what: str, response: Response, fix: str) -> None:
    """Raise Broken with ``fix``, unless the response is a success or points to another cause."""
    if response.status == 200:
        return
    saw = f"{what} at {response.origin} returned HTTP {response.status} {response.code}".rstrip()
    if response.code == "SignatureDoesNotMatch":  # the same keys work at the bench's address
        raise Broken(saw, _HOST)
    if response.is_transient:
        raise Inconclusive(saw, _ROUTE)
    if response.status in (301, 302, 307, 308, 400) and response.origin.startswith("http://"):
        fix = f"use https:// if the gateway requires it; otherwise {fix}"
    raise Broken(saw, fix)


def _out_of_reach(origin: str, cause: str) -> Untried:
    return Untried(
        f"this machine cannot reach {origin} ({cause}). Unless only sites can, check the address "
        "and the gateway"
    )


def _blocks(size: int) -> Iterator[bytes]:
    block = os.urandom(_BLOCK_BYTES)
    for start in range(0, size, _BLOCK_BYTES):
        yield block[: size - start]
