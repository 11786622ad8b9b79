"""urllib3 pools that show their sockets to the calling thread's watchdog, and suit long uploads."""

import re
import socket
import ssl
from contextlib import nullcontext
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection

from gradsharding_reducer.network.early_responses import EarlyResponseConnection
from gradsharding_reducer.network.watchdog import current_attempt, watch_socket

_ENCODED_QUERY = re.compile(r"(?:[A-Za-z0-9&=._~-]++|%[0-9A-F]{2})++")
"""A query that urllib3 would leave unchanged."""


class HandshakeError(ssl.SSLError):
    """TLS could not be set up. urllib3 reports that like a connection that breaks later."""


class WatchedConnection(HTTPConnection, EarlyResponseConnection):
    """Is watched from before its TLS handshake, or from the start of a later request."""

    body_timeout: float | None = None

    def connect(self) -> None:
        try:
            super().connect()
        except ssl.SSLCertVerificationError:
            raise
        except ssl.SSLError as error:
            raise HandshakeError from error

    def endheaders(self, *arguments: Any, **options: Any) -> None:
        super().endheaders(*arguments, **options)
        # urllib3 would send the body under the connect timeout, which a short outage exceeds.
        if self.sock is not None and self.body_timeout is not None:
            self.sock.settimeout(self.body_timeout)

    def _new_conn(self) -> socket.socket:
        sock = super()._new_conn()
        watch_socket(sock)
        return sock

    def request(self, *arguments: Any, **options: Any) -> None:
        if isinstance(self.sock, socket.socket):
            watch_socket(self.sock)
        attempt = current_attempt()
        with nullcontext() if attempt is None else attempt.sending():
            super().request(*arguments, **options)


class _WatchedTlsConnection(WatchedConnection, HTTPSConnection):
    pass


class WatchedPool(urllib3.HTTPConnectionPool):
    """Ends the watch before another thread can take the connection."""

    ConnectionCls: Any = WatchedConnection

    def urlopen(self, method: str, url: str, *arguments: Any, **options: Any) -> Any:
        """Pass a signed query around urllib3's encoder, which inspects each byte in Python.

        urllib3 hands unknown options to ``_make_request``, which appends the query again. It would
        also hand them to a redirect's request, so callers must pass ``redirect=False``, as a
        ``PoolManager`` does.
        """
        path, _, query = url.partition("?")
        if "#" not in path and _ENCODED_QUERY.fullmatch(query):
            return super().urlopen(method, path, *arguments, query=query, **options)
        return super().urlopen(method, url, *arguments, **options)

    def _make_request(
        self, conn: Any, method: str, url: str, *arguments: Any, query: str = "", **options: Any
    ) -> Any:
        conn.body_timeout = options["timeout"].read_timeout
        if query:
            url = f"{url}?{query}"
        return super()._make_request(conn, method, url, *arguments, **options)

    def _put_conn(self, conn: Any) -> None:
        if (attempt := current_attempt()) is not None:
            attempt.pause()
        super()._put_conn(conn)


class WatchedTlsPool(WatchedPool, urllib3.HTTPSConnectionPool):
    """The same for HTTPS."""

    ConnectionCls: Any = _WatchedTlsConnection


def watched_pools() -> dict[str, Any]:
    """Return the ``pool_classes_by_scheme`` of a PoolManager."""
    return {"http": WatchedPool, "https": WatchedTlsPool}
