"""A reducer keeps a response open for each update, so their buffers count toward its memory."""

import socket
import tracemalloc
from contextlib import closing

from gradsharding_reducer.network.early_responses import EarlyResponseConnection


def test_open_response_holds_a_small_buffer():
    client, server = socket.socketpair()
    with closing(EarlyResponseConnection("store")) as connection, server:
        connection.sock = client
        connection.request("GET", "/update")
        server.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody")
        tracemalloc.start()
        try:
            response = connection.getresponse()
            buffers = tracemalloc.Filter(inclusive=True, filename_pattern="*/socket.py")
            ours = tracemalloc.Filter(inclusive=True, filename_pattern="*/early_responses.py")
            traces = tracemalloc.take_snapshot().filter_traces([buffers, ours]).traces
        finally:
            tracemalloc.stop()
        assert response.read() == b"body"
    assert 4 << 10 < sum(trace.size for trace in traces) < 16 << 10
