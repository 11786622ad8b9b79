"""Receives a body in batches of a mebibyte, with TLS or without.

A thread that is woken for each segment, or that climbs through Python's files and sockets for each
record of TLS, spends more on that than on the bytes, and costs the folding thread its turn.
"""

from __future__ import annotations

import socket
import ssl
import time
from typing import Any

BATCH = 1 << 20

_TAKEN = 32 << 10
"""More than OpenSSL may have taken from the kernel without having handed it on, which is one record."""


def receive_batch(sock: socket.socket, view: memoryview, deadline: float) -> int:
    """Receive into the beginning of ``view``, and say how many bytes; 0: the connection has ended.

    The peer must have promised all of ``view``, since this may wait for up to BATCH of it. No wait but
    the first begins after ``deadline``, in seconds of ``time.monotonic``. Raises OSError, after which
    the socket is of no more use.
    """
    if isinstance(sock, ssl.SSLSocket):
        received = _records(sock, view, deadline)
    else:
        _wake_from(sock, min(BATCH, len(view)))
        received = sock.recv_into(view)
    _wake_from(sock, 1)
    return received


def _records(sock: ssl.SSLSocket, view: memoryview, deadline: float) -> int:
    """OpenSSL gives one record of 16 KiB for each call, and any of the calls may have to wait. So a
    batch is half of what is sure to come at most: as much again follows its last record."""
    batch = max(1, min(BATCH, (len(view) - _TAKEN) // 2))
    _wake_from(sock, batch)
    read: Any = sock.read  # Its stub does not know that with a buffer it returns a count.
    at, length = 0, len(view)
    while at < batch and (received := read(length - at, view[at:])):
        at += received
        # Where a kernel wakes for every record, each of them has the socket's timeout anew.
        if time.monotonic() > deadline:
            break
    return at


def _wake_from(sock: socket.socket, count: int) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
