"""Bodies are received in batches, and nobody waits for bytes that will not come."""

import random
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

import pytest

from gradsharding_reducer.batches import BATCH, receive_batch
from gradsharding_reducer.s3_client import STREAM_BUFFER

TLS = Path(__file__).parents[2] / "support/reducer/tls.pem"
RECORD = 16 << 10
BODY = random.Random(0).randbytes(3 * BATCH + 5)


@pytest.fixture(params=["plain", "tls"])
def ends(request):
    """A client's socket, its server's, and a thread for the server."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as beside:
        client = socket.create_connection(listener.getsockname(), timeout=20)
        server, _ = listener.accept()
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if request.param == "tls":
            serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            serving.load_cert_chain(TLS)
            accepted = beside.submit(serving.wrap_socket, server, server_side=True)
            trusting = ssl.create_default_context(cafile=TLS)
            client = trusting.wrap_socket(client, server_hostname="127.0.0.1")
            server = accepted.result()
        with client, server:
            yield client, server, beside


def received(sock, length):
    """What came of so many bytes, and in how many batches."""
    view, at, batches = memoryview(bytearray(length)), 0, 0
    while at < length and (count := receive_batch(sock, view[at:], inf)):
        at, batches = at + count, batches + 1
    return bytes(view[:at]), batches


def send(sock, body, piece):
    for start in range(0, len(body), piece):
        sock.sendall(body[start : start + piece])


@pytest.mark.parametrize("piece", [300, RECORD])
@pytest.mark.parametrize("length", [1, RECORD, 2 * RECORD + 3, 100_000, BATCH + 1, len(BODY)])
def test_a_body_arrives_though_nothing_follows_it(ends, length, piece):
    client, server, beside = ends
    beside.submit(send, server, BODY[:length], piece)
    assert received(client, length)[0] == BODY[:length]
    assert client.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1, "headers would not wake"


def test_a_long_body_takes_far_fewer_batches_than_records(ends):
    client, server, beside = ends
    beside.submit(send, server, BODY, RECORD)
    assert received(client, len(BODY))[1] < len(BODY) / RECORD / 3


def test_blocks_end_within_records_and_are_longer_than_a_streams_buffer(ends):
    client, server, beside = ends
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, STREAM_BUFFER)
    beside.submit(send, server, BODY, RECORD)
    lengths = [1, 2 * BATCH + 7, BATCH - 40_003, 40_000]
    assert b"".join(received(client, length)[0] for length in lengths) == BODY


def test_a_body_that_ends_early_gives_what_came(ends):
    client, server, beside = ends
    beside.submit(send, server, BODY[:50_000], RECORD)
    beside.submit(socket.socket.shutdown, server, socket.SHUT_WR)
    assert received(client, len(BODY))[0] == BODY[:50_000]


@pytest.mark.parametrize("ends", ["tls"], indirect=True)
def test_after_the_deadline_a_batch_waits_for_no_second_record(ends):
    client, server, beside = ends
    beside.submit(send, server, BODY, RECORD)
    assert receive_batch(client, memoryview(bytearray(len(BODY))), -inf) == RECORD
    assert received(client, len(BODY) - RECORD)[0] == BODY[RECORD:]


def test_a_peer_that_trickles_does_not_hold_a_batch_for_ever(ends):
    client, server, beside = ends
    enough = threading.Event()

    def trickle():
        while not enough.wait(0.02):
            server.sendall(b"x")

    trickling = beside.submit(trickle)
    client.settimeout(0.3)
    try:
        with pytest.raises(TimeoutError):
            received(client, len(BODY))
    finally:
        enough.set()
        trickling.result()
