"""urllib3 pools that show their sockets to the calling thread's watchdog."""

import socket
from contextlib import nullcontext
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection

from gradsharding_reducer.network.watchdog import current_attempt, watch_socket


class WatchedConnection(HTTPConnection):
    """Is watched from before its TLS handshake, or from the start of a later request."""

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
