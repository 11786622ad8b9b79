"""Count and limit the bytes of one client, since the store's own counters cover all users."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading
import time
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_BURST_SECONDS = 0.02
"""The limit on a link's catch-up burst, so that a thread that wakes late does not lower the rate."""


class Relay(socketserver.ThreadingTCPServer):
    """Forwards TCP connections to the store. ``uploaded`` and ``downloaded`` count their bytes.

    While ``is_limited()``, all connections share ``bytes_per_second`` in each direction, and
    ``limited_bytes`` counts the bytes up and down.
    """

    daemon_threads = True
    request_queue_size = 128  # A connection beyond the backlog would stall for a second.

    def __init__(
        self,
        store: str,
        bytes_per_second: float | None = None,
        is_limited: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        address = urlsplit(store)
        self._store = (address.hostname, address.port or 80)
        self._lock = threading.Lock()
        self.endpoint = f"http://127.0.0.1:{self.server_address[1]}"
        self.uploaded = self.downloaded = 0
        self.limited_bytes = [0, 0]
        self._rate, self._is_limited = bytes_per_second, is_limited
        self._busy_until = [0.0, 0.0]

    def finish_request(self, request: socket.socket, _address: object) -> None:
        # A client may connect before the server listens, and then retries.
        with contextlib.suppress(ConnectionError), socket.create_connection(self._store) as store:
            for end in (request, store):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=self._copy, args=(store, request, False))
            responses.start()
            self._copy(request, store, True)
            responses.join()

    def _copy(self, source: socket.socket, target: socket.socket, is_upload: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 17 if self._rate else 1 << 20):
                with self._lock:
                    if is_upload:
                        self.uploaded += len(data)
                    else:
                        self.downloaded += len(data)
                if self._rate and self._is_limited():
                    self._transmit(len(data), 0 if is_upload else 1)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    def _transmit(self, size: int, direction: int) -> None:
        with self._lock:
            start = max(self._busy_until[direction], time.monotonic() - _BURST_SECONDS)
            end = self._busy_until[direction] = start + size / self._rate
            self.limited_bytes[direction] += size
        time.sleep(max(0, end - time.monotonic()))


@contextlib.contextmanager
def relay(
    store: str,
    bytes_per_second: float | None = None,
    is_limited: Callable[[], bool] = lambda: True,
) -> Iterator[Relay]:
    """Run a relay to the plain HTTP endpoint ``store``."""
    with Relay(store, bytes_per_second, is_limited) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
