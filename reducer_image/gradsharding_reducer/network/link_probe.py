"""Tell an outage of the link from one dead connection, by opening another to the same address."""

import errno
import socket
import time
from contextlib import suppress

_RENEW_SECONDS = 2.0
"""The kernel's own retries soon become too rare to show when an outage ends."""

_REACHED = (0, errno.EISCONN, errno.ECONNREFUSED, errno.ECONNRESET)


class LinkProbe:
    """Tries to reach the peer of a connected socket. It never blocks, and sends no data."""

    def __init__(self, connected: socket.socket) -> None:
        self._connected = connected
        self._socket: socket.socket | None = None
        self._opened_at = 0.0
        self._has_reached_peer = False

    def poll(self) -> bool:
        """Keep trying, and return whether the peer has been reached."""
        if self._has_reached_peer:
            return True
        with suppress(OSError):
            if self._socket is None:
                self._socket = socket.socket(self._connected.family)
                self._socket.setblocking(False)
                self._opened_at = time.monotonic()
            # Connecting again reports how the first call has fared.
            outcome = self._socket.connect_ex(self._connected.getpeername())
            self._has_reached_peer = outcome in _REACHED
        if self._has_reached_peer or time.monotonic() - self._opened_at >= _RENEW_SECONDS:
            self.close()
        return self._has_reached_peer

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
