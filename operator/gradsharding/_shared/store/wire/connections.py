"""Send one HTTP request to a store, directly or through a proxy.

urllib3, ssl and the watchdog are imported on first use, so that importing the client stays fast. The
messages of urllib3's exceptions contain the signed URL, so they are never shown.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from gradsharding._shared.store.wire.absence import KnownBucket, known_bucket
from gradsharding._shared.store.wire.error_mapping import (
    TOO_MANY_HEADERS,
    UNRESOLVED,
    UNTRUSTED,
    without_token,
)
from gradsharding._shared.store.wire.response import Response
from gradsharding._shared.store.wire.tls import failed_check, untrusted
from gradsharding.errors import StoreRefused
from gradsharding_reducer.network.addresses import is_loopback
from gradsharding_reducer.network.proxies import Proxy, proxy_for
from gradsharding_reducer.network.retry_rules import TRANSIENT_STATUSES, is_intercepted, is_web_page

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator, Mapping

    import urllib3

    from gradsharding._shared.store.wire.checked_pool import CheckHost
    from gradsharding._shared.store.wire.pinned_range import PinnedRange
    from gradsharding_reducer.network.watchdog import Watchdog

_POOL_SIZE = 128
"""The idle connections that are kept for each origin. A series writes 64 access documents and 64
views at once, and with fewer it would connect again in every round."""
_UNAUTHENTICATED = (401, 407)
"""tinyproxy responds to a wrong password with 401."""
_TUNNEL_STATUS = re.compile(r"Tunnel connection failed: ([0-9]{3})")

SKEW = timedelta(seconds=60)
"""Smaller offsets are ignored."""


class NoResponse(Exception):
    """An attempt ended without a usable response.

    Attributes:
        cause: A short description without the URL.
        origin: ``scheme://host[:port]`` of the request.
        route: A sentence that names the proxy or suggests one, or empty.
        was_sent: The request may have reached the store.
    """

    def __init__(self, cause: str, origin: str, route: str, *, was_sent: bool) -> None:
        super().__init__(cause)
        self.cause = cause
        self.origin = origin
        self.route = route
        self.was_sent = was_sent


class TimedOut(NoResponse):
    """An attempt has reached one of our own timeouts."""


class _NoLongerTrusted(NoResponse):
    """A store that has responded before has failed the handshake's verification."""


class Lagged(Exception):
    """An attempt was cut because its connection lagged. It may have taken effect."""


class KnownStores:
    """The origins that have responded like a store. Thread-safe.

    A web page from such an origin is a passing fault on the way. From any other origin it usually
    means a wrong endpoint, which waiting does not fix.
    """

    def __init__(self) -> None:
        self.may_be_minio = True
        """False once another store has identified itself."""
        self._origins: set[str] = set()
        self._buckets: dict[tuple[str, str], KnownBucket] = {}

    def __contains__(self, origin: str) -> bool:
        return origin in self._origins

    def observe(self, response: Response) -> None:
        """Record the origin of a response that came from a store."""
        is_from_store = response.status < 300 or bool(response.code)
        if is_from_store and not is_web_page(response):
            self._origins.add(response.origin)
        if response.rules_out_minio:
            self.may_be_minio = False

    def bucket(self, origin: str, name: str) -> KnownBucket:
        """Return what this process has seen of a bucket."""
        if (origin, name) not in self._buckets:
            self._buckets[origin, name] = known_bucket(origin, name)
        return self._buckets[origin, name]

    def is_intercepted(self, response: Response, method: str = "GET") -> bool:
        """Check whether something else has responded for the store, so a retry may succeed."""
        return is_intercepted(response, method, is_known_store=response.origin in self)


class Connections:
    """Keep-alive connections that many threads share. The constructor makes no requests.

    Args:
        tls: Returns the context for HTTPS. It is called when the first such request is made, and
            again after a known store has shown a certificate that is not trusted.
        proxies: The environment that selects a proxy (``HTTPS_PROXY``, ``HTTP_PROXY``,
            ``NO_PROXY``). None means the process's own, and an empty mapping disables proxies.
        check_host: Selects the addresses of every direct connection. A proxy resolves names itself.
    """

    def __init__(
        self,
        tls: Callable[[], ssl.SSLContext],
        proxies: Mapping[str, str] | None = None,
        check_host: CheckHost | None = None,
    ) -> None:
        redact_signed_urls()
        self._tls = tls
        self._check_host = check_host
        self._environment = os.environ if proxies is None else proxies
        self._routes: dict[str, tuple[urllib3.PoolManager, Proxy | None]] = {}
        self._watchdogs: dict[tuple[int, str], Watchdog] = {}
        self._lock = threading.Lock()
        self.known_stores = KnownStores()

    def pool(self, url: str) -> urllib3.PoolManager:
        """Return the pool that reaches a URL. It never retries."""
        return self._route_to(origin_of(url))[0]

    @contextmanager
    def watched(self, url: str, size: int, *, is_upload: bool, repeats: int) -> Iterator[None]:
        """Cut the connection of the ``send`` in this block if it lags, and then raise Lagged.

        The arguments after ``url`` are those of ``Watchdog.begin``.
        """
        from gradsharding_reducer.network.watchdog import Watchdog, shared_sampler

        key = (os.getpid(), origin_of(url))  # a forked child must not cut its parent's connections
        with self._lock:
            if key not in self._watchdogs:
                # An operator has hundreds of buckets, and would start a thread for every poll.
                self._watchdogs[key] = Watchdog(sampler=shared_sampler())
            watchdog = self._watchdogs[key]
        attempt = watchdog.begin(size, is_upload=is_upload, repeats=repeats)
        is_complete = False
        try:
            with attempt.waiting():
                yield
            is_complete = True
        except NoResponse:
            if not attempt.was_cut:
                raise
        finally:
            watchdog.end(attempt, is_complete=is_complete)
        if attempt.was_cut:
            # The repeat needs a new connection: a NAT that forgets one forgets all idle ones.
            self.pool(url).clear()
            raise Lagged

    def send(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        body: Any,
        limit: int,
        timeouts: tuple[float, float],
        into: PinnedRange | None = None,
    ) -> Response:
        """Make one attempt, and read a body of at most ``limit`` bytes.

        ``timeouts`` are the connect and read timeouts in seconds; the second also limits each pause
        in sending the body. The bytes of the range ``into`` go there as they arrive, and not into
        the response.

        Raises:
            NoResponse: The connection failed, broke or timed out, or a store that has responded
                before has a certificate that is not trusted.
            StoreRefused: A retry cannot help: the URL, certificate or proxy settings are wrong, or
                the body is too long.
            StoreError: ``check_host`` rejected the host.
        """
        import urllib3

        from gradsharding_reducer.network.store_folders import folder_of

        origin = origin_of(url)
        if (folder := folder_of(origin)) is not None:
            return _send_to_folder(folder, method, url, headers, body, limit, into)
        pool, proxy = self._route_to(origin)
        is_relayed = proxy is not None and origin.startswith("http://")
        if is_relayed:
            # Some proxies close the connection after each plain response without announcing it.
            pool, _ = self._open(origin)
        route = _describe_route(proxy, origin)
        sent = datetime.now(UTC)
        try:
            opener, target = _pool_and_target(pool, origin, url) if proxy is None else (pool, url)
            raw = opener.urlopen(
                method,
                target,
                body=body,
                headers=dict(headers),
                redirect=False,
                timeout=urllib3.Timeout(connect=timeouts[0], read=timeouts[1]),
                preload_content=False,
            )
            date = raw.headers.get("Date")
            offset = clock_offset(date, sent, datetime.now(UTC)) if date else None
            if into is not None and into.is_continued_by(raw.status, raw.headers):
                _read_into(raw, into)
                limit = 0
            content = _read_body(raw, limit)
        except urllib3.exceptions.HTTPError as error:
            # urllib3 also counts a refused connection and an unknown name as this error.
            is_blocked = isinstance(error, urllib3.exceptions.ConnectTimeoutError)
            if is_blocked and proxy is None and self._environment is os.environ:
                route = _suggest_proxy(origin)
            failure = _translate(error, origin, route, origin in self.known_stores)
            if isinstance(failure, _NoLongerTrusted):
                with self._lock:
                    self._routes.pop(origin, None)  # the next attempt reads the CA file again
            raise failure from None
        finally:
            if is_relayed:
                pool.clear()
        response = Response(raw.status, raw.headers, content, origin, route, offset)
        if is_relayed and response.status in _UNAUTHENTICATED and not response.code:
            raise _rejected_by_proxy(origin, response.status, route)
        if len(content) > limit and not self.known_stores.is_intercepted(response):
            raise _too_long(origin, limit, route)
        return response

    def _route_to(self, origin: str) -> tuple[urllib3.PoolManager, Proxy | None]:
        with self._lock:
            if origin not in self._routes:
                self._routes[origin] = self._open(origin)
            return self._routes[origin]

    def _open(self, origin: str) -> tuple[urllib3.PoolManager, Proxy | None]:
        import urllib3

        from gradsharding._shared.store.wire.watched_pool import watched_pools

        try:
            proxy = proxy_for(origin, self._environment)
        except ValueError as error:
            raise StoreRefused(f"{str(error).rstrip('.')}.", "InvalidProxy") from None
        options: dict[str, Any] = {"maxsize": _POOL_SIZE, "retries": False}
        if origin.startswith("https://"):
            options["ssl_context"] = self._tls()
        if proxy is None and self._check_host is not None:
            from gradsharding._shared.store.wire.checked_pool import checked_pool

            return checked_pool(self._check_host, **options), None
        if proxy is None:
            manager = urllib3.PoolManager(**options)
        else:
            headers = dict(proxy.headers)
            manager = urllib3.ProxyManager(proxy.origin, proxy_headers=headers, **options)
        manager.pool_classes_by_scheme = watched_pools()
        return manager, proxy


def origin_of(url: str) -> str:
    """Return the ``scheme://host[:port]`` of a URL. Raises StoreRefused if it is invalid."""
    before_path = url.split("/", 3)[:3]
    return _parse_origin("/".join(before_path))


@lru_cache(maxsize=64)  # each request needs its origin several times
def _parse_origin(url: str) -> str:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise _invalid_url()
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def _pool_and_target(
    manager: urllib3.PoolManager, origin: str, url: str
) -> tuple[urllib3.HTTPConnectionPool, str]:
    """Return the pool of a URL's host, and the request target.

    ``PoolManager.urlopen`` would check the encoding of the long signed query a second time.
    """
    parts = urlsplit(url)
    target = parts.path or "/"
    if parts.query:
        target += f"?{parts.query}"
    return _only_pool(manager, origin), target


def _only_pool(manager: urllib3.PoolManager, origin: str) -> urllib3.HTTPConnectionPool:
    """Return the pool of a manager that serves one origin, without the slow look-up by URL."""
    keys = manager.pools.keys()
    if keys:
        pool = manager.pools.get(keys.pop())
        if pool is not None:  # another thread may have cleared the manager
            return pool
    return manager.connection_from_url(origin)


def _send_to_folder(
    folder: str,
    method: str,
    url: str,
    headers: Mapping[str, str],
    body: Any,
    limit: int,
    into: PinnedRange | None,
) -> Response:
    """Do what ``Connections.send`` does, for the store of a trial."""
    from urllib3 import HTTPHeaderDict

    from gradsharding_reducer.folder_store import replies, s3, storage

    origin = origin_of(url)
    if isinstance(body, bytes | bytearray | memoryview):
        headers = {**headers, "Content-Length": str(len(body))}
        body = [body]
    reply = s3.respond(folder, method, url, headers, body or ())
    try:
        if into is not None and into.is_continued_by(reply.status, reply.headers):
            while reply.length:
                into.add(reply.read(into.next_bytes))
        if reply.length > limit:
            raise _too_long(origin, limit, "")
        content = b"".join(iter(lambda: reply.read(limit), b""))
    except replies.Replaced:
        raise NoResponse("the object has changed", origin, "", was_sent=True) from None
    except storage.Stopped:
        reply = replies.stopped()
        content = reply.read(reply.length)
    return Response(reply.status, HTTPHeaderDict(reply.headers), content, origin)


def _too_long(origin: str, limit: int, route: str) -> StoreRefused:
    return StoreRefused(
        f"The store {origin} sent more than the {limit:,} bytes that were expected: "
        f"check the endpoint.{route}",
        "TooLong",
    )


def _invalid_url() -> StoreRefused:
    return StoreRefused("Invalid store URL: expected http(s)://HOST[:PORT].", "InvalidURL")


def _describe_route(proxy: Proxy | None, origin: str) -> str:
    if proxy is None:
        return ""
    return (
        f" The request went through the proxy {proxy.origin} ({proxy.variable}). "
        f"To connect directly, add {urlsplit(origin).hostname} to NO_PROXY."
    )


def _suggest_proxy(origin: str) -> str:
    """Name the variable to set. Following the system's proxy could cut off a site that works."""
    url = urlsplit(origin)
    host = url.hostname or ""
    is_kubernetes_service = "svc" in host.split(".")[1:]
    if is_loopback(host) or is_kubernetes_service:
        return ""
    return (
        f" If this network requires a proxy, name it in {url.scheme.upper()}_PROXY: "
        "the proxy settings of the system and the browser are not used."
    )


def _rejected_by_proxy(origin: str, status: int, route: str) -> StoreRefused:
    fix = (
        "check the user name and password in the proxy's URL"
        if status in _UNAUTHENTICATED
        else "ask its administrator to allow this host and port"
    )
    return StoreRefused(
        f"The proxy rejected the connection to the store {origin} (HTTP {status}): {fix}.{route}",
        "ProxyRejected",
    )


def _read_into(response: urllib3.BaseHTTPResponse, into: PinnedRange) -> None:
    try:
        while into.receive(lambda size: response.read(size, decode_content=False)):
            if not into.missing:
                return
    except BaseException:
        response.close()  # the rest would be taken for the next response
        response.release_conn()
        raise


def _read_body(response: urllib3.BaseHTTPResponse, limit: int) -> bytes:
    """Read up to ``limit + 1`` bytes. urllib3 reports a truncated body only at the final read."""
    pieces: list[bytes] = []
    missing = limit + 1
    try:
        while missing and (more := response.read(missing, decode_content=False)):
            pieces.append(more)
            missing -= len(more)
        if not missing:
            response.close()  # the rest would be taken for the next response
    finally:
        response.release_conn()
    return b"".join(pieces)


def _translate(
    error: Exception, origin: str, route: str, is_known_store: bool
) -> NoResponse | StoreRefused:
    """Map an exception of urllib3 to ours."""
    import ssl
    from http.client import HTTPException, LineTooLong

    from urllib3 import exceptions

    from gradsharding._shared.store.wire.watched_pool import HandshakeError

    if isinstance(error, exceptions.ProxyError):
        # urllib3 wraps whatever fails before it regards the proxy as connected, and that includes
        # errors on a connection that it has closed already.
        error = error.original_error
        if tunnel := _TUNNEL_STATUS.match(str(error)):
            status = int(tunnel[1])
            if status < 500 and status not in TRANSIENT_STATUSES:
                return _rejected_by_proxy(origin, status, route)
            return NoResponse(f"the proxy returned HTTP {status}", origin, route, was_sent=False)
    inner = error.args[-1] if error.args else None
    cause = "the connection broke"
    was_sent = True
    if isinstance(error, exceptions.LocationValueError):
        return _invalid_url()
    if isinstance(error, exceptions.NewConnectionError):
        cause = UNRESOLVED if str(error).endswith(UNRESOLVED) else "no connection"
        was_sent = False
    elif isinstance(error, exceptions.ConnectTimeoutError):
        return TimedOut("connecting timed out", origin, route, was_sent=False)
    elif isinstance(error, exceptions.ReadTimeoutError):
        return TimedOut("the response timed out", origin, route, was_sent=True)
    elif isinstance(inner, ssl.SSLCertVerificationError):
        if not is_known_store:
            return untrusted(origin, inner, route)
        return _NoLongerTrusted(
            f"{UNTRUSTED}: {failed_check(inner)}", origin, route, was_sent=False
        )
    elif isinstance(inner, HandshakeError):
        reason = getattr(inner.__cause__, "reason", None)
        cause = f"TLS failed: {reason}" if isinstance(reason, str) else "TLS failed"
    elif getattr(inner, "reason", None) == "TLSV13_ALERT_CERTIFICATE_REQUIRED":
        cause = "the server requires a client certificate"  # TLS 1.3 says so after the handshake
    elif type(inner) is HTTPException or isinstance(inner, LineTooLong):
        cause = TOO_MANY_HEADERS  # an object's metadata are headers
    return NoResponse(cause, origin, route, was_sent=was_sent)


class _Unsigned(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple(map(_without_query, record.args))
        return True


def _without_query(argument: object) -> object:
    is_signed = isinstance(argument, str) and "X-Amz-" in argument
    return without_token(str(argument).partition("?")[0]) if is_signed else argument


_UNSIGNED = _Unsigned()


def redact_signed_urls() -> None:
    """Install the log filter for this process. Idempotent."""
    for name in ("urllib3.connectionpool", "urllib3.connection"):
        logging.getLogger(name).addFilter(_UNSIGNED)


def clock_offset(date: str, sent: datetime, received: datetime) -> timedelta:
    """Return the store's clock minus ours, from a Date header; zero if within a minute."""
    try:
        theirs = _parse_date(date)
    except ValueError, TypeError, OverflowError:
        return timedelta(0)
    return timedelta(0) if sent - SKEW <= theirs <= received + SKEW else theirs - received


@lru_cache(maxsize=4)  # all responses of one second have the same date
def _parse_date(date: str) -> datetime:
    from email.utils import parsedate_to_datetime  # slow to import

    return parsedate_to_datetime(date).astimezone(UTC)
