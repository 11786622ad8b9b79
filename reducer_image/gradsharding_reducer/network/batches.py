"""Receive a response body in batches of 1 MiB, with or without TLS.

Waking up for every TCP segment, or passing through Python's file and socket layers for every TLS
record, costs more than copying the bytes and takes CPU time from the folding thread.
"""

import socket
import ssl
import sys
import time
from typing import Any

from gradsharding_reducer.kernels.records import RecordSocket

BATCH = 1 << 20

_TLS_BUFFERED = 32 << 10
"""An upper bound on the bytes that OpenSSL has read but not yet returned (its one-record buffer)."""


def receive_batch(sock: socket.socket, view: memoryview, deadline: float) -> int:
    """Receive into the start of ``view`` and return the byte count, or 0 at end of stream.

    The peer must be due to send all of ``view``, because this may wait for up to BATCH bytes of
    it. Only the first wait may start after ``deadline`` (``time.monotonic`` seconds). After an
    OSError the socket is unusable.
    """
    if isinstance(sock, ssl.SSLSocket):
        received = _receive_tls_records(sock, view, deadline)
    else:
        _set_low_water_mark(sock, min(BATCH, len(view)))
        received = sock.recv_into(view)
    _set_low_water_mark(sock, 1)
    return received


def _receive_tls_records(sock: ssl.SSLSocket, view: memoryview, deadline: float) -> int:
    """Receive a batch over TLS, where each call returns one 16 KiB record and may block.

    A batch waits for at most half of the bytes still due, so that the wait for its last record can
    reach the low-water mark too. After each wait, a ``RecordSocket`` reads all that has arrived.
    """
    if isinstance(sock, RecordSocket) and sock.has_ended:
        return 0
    batch = max(1, min(BATCH, (len(view) - _TLS_BUFFERED) // 2))
    _set_low_water_mark(sock, batch)
    read: Any = sock.read  # The type stub omits that it returns a count when given a buffer.
    at = 0
    length = len(view)
    while at < batch and (received := read(length - at, view[at:])):
        at += received
        # If the kernel wakes us for every record, each one restarts the socket's timeout.
        if time.monotonic() > deadline:
            break
        if isinstance(sock, RecordSocket):
            at += sock.read_arrived(view[at:])
            if sock.has_ended:
                break
    return at


def _set_low_water_mark(sock: socket.socket, count: int) -> None:
    # Linux grows the receive buffer to fit the mark. macOS lowers the mark to the buffer's size,
    # and would then wait for a completely full buffer.
    if sys.platform != "darwin":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
