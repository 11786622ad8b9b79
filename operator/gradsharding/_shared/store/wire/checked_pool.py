"""urllib3 pools that connect only to validated addresses.

Only the opening of the socket is replaced, as in urllib3's own SOCKS support, so the Host header,
SNI and certificate verification use the name in the URL.
"""

import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import ConnectTimeoutError, NewConnectionError

from gradsharding._shared.store.wire.error_mapping import UNRESOLVED
from gradsharding._shared.store.wire.watched_pool import (
    WatchedConnection,
    WatchedPool,
    WatchedTlsPool,
)
from gradsharding_reducer.network.addresses import connect_first

CheckHost = Callable[[str, int], Sequence[str]]
"""Given (host, port), returns the IP addresses to try in order, or raises a StoreError.

It is called for every new direct connection, which then goes to no other address.
"""


class _CheckedConnection(HTTPConnection):
    def __init__(self, *args: Any, check_host: CheckHost, **options: Any) -> None:
        super().__init__(*args, **options)
        self._check_host = check_host

    def _new_conn(self) -> socket.socket:
        addresses = self._check_host(self.host, self.port)
        timeout = self.timeout if isinstance(self.timeout, int | float) else None
        try:
            return connect_first(addresses, self.port, timeout)
        except socket.gaierror as error:
            raise NewConnectionError(self, UNRESOLVED) from error
        except TimeoutError as error:
            raise ConnectTimeoutError(self, "connecting timed out") from error
        except OSError as error:
            raise NewConnectionError(self, "no connection") from error


class _Connection(WatchedConnection, _CheckedConnection):
    pass


class _TlsConnection(_Connection, HTTPSConnection):
    pass


class _Pool(WatchedPool):
    ConnectionCls = _Connection


class _TlsPool(WatchedTlsPool):
    ConnectionCls = _TlsConnection


def checked_pool(check_host: CheckHost, **options: Any) -> urllib3.PoolManager:
    """Return a PoolManager with ``options`` that calls ``check_host`` for every new connection."""
    manager = urllib3.PoolManager(**options)
    pools: dict[str, Any] = {
        "http": partial(_Pool, check_host=check_host),
        "https": partial(_TlsPool, check_host=check_host),
    }
    manager.pool_classes_by_scheme = pools
    return manager
