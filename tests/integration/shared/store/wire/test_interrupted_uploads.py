"""Uploads of both HTTP stacks that meet an early response, a broken connection or an outage."""

import ctypes
import socket
import struct
import sys
import threading
import time
from contextlib import closing

import pytest
from support.forward_proxy import CERTIFICATE, server_context
from support.reducer.object_server import ObjectServer, etag_of, reply, reset

from gradsharding._shared.store.wire.requests import Request
from gradsharding._site.transport.connection import operations
from gradsharding._site.transport.connection.store import open_sender
from gradsharding.client import RetryPolicy, Store
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import ReducerFailure
from gradsharding_reducer.network import s3_client
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.lag import LagRule
from gradsharding_reducer.network.watchdog import Watchdog
from gradsharding_reducer.task import UrlKind

BODY = bytes(range(256)) * (1 << 16)
"""More than the kernel buffers."""

SO_ATTACH_FILTER = 26
SO_DETACH_FILTER = 27
BPF_RETURN = 6

plain_and_tls = pytest.mark.parametrize("has_tls", [False, True])
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's socket filters")


def site_uploads(server, tries=1, **timeouts):
    policy = RetryPolicy(tries=tries, pause=0.001, **timeouts)
    store = Store(server.origin, "b", "K", "S", ca_file=str(CERTIFICATE), retry_policy=policy)
    operations.put_bytes(store, "update", BODY)


def upload_without_cuts(server, **timeouts):
    sender = open_sender(RetryPolicy(tries=1, **timeouts), str(CERTIFICATE))
    request = Request("write 'update'", "PUT", body=BODY, may_cut=False)
    assert sender.send(request, "b", lambda: server.url("b/update")).status == 200


def reducer_uploads(server, tries=1):
    allowed = AllowedOrigins((server.origin,), ca_file=str(CERTIFICATE))
    policy = s3_client.RetryPolicy(tries=tries, first_delay=0.001)
    deadline = time.monotonic() + 600
    with closing(s3_client.Channel(allowed, Cancellation(), deadline, policy)) as channel:
        channel.put(server.url("b/update"), UrlKind.PART, BODY)


both_stacks = pytest.mark.parametrize("upload", [site_uploads, reducer_uploads])


def server_with(fault, has_tls=False):
    def faults(method, _path, nth):
        return fault if (method, nth) == ("PUT", 1) else None

    return ObjectServer(faults, tls=server_context() if has_tls else None)


def accept(handler, start=b""):
    body = start + handler.rfile.read(len(BODY) - len(start))
    reply(handler, 200, b"", {"ETag": f'"{etag_of(body)}"'})


def drop_packets(sock):
    program = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    description = struct.pack("HP", 1, ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, description)


@pytest.fixture
def over():
    event = threading.Event()
    yield event
    event.set()


@both_stacks
@plain_and_tls
@pytest.mark.parametrize("stays_open", [False, True])
def test_early_rejection_is_reported(upload, has_tls, stays_open, over):
    def reject(handler):
        reply(handler, 413, b"Request Entity Too Large")
        if stays_open:
            over.wait()
        reset(handler)

    with server_with(reject, has_tls) as server:
        with pytest.raises((StoreRefused, ReducerFailure), match="413"):
            upload(server)
        over.set()


@both_stacks
def test_connection_with_an_unfinished_body_is_not_reused(upload, over):
    def throttle(handler):
        reply(handler, 503)
        over.wait()
        reset(handler)

    with server_with(throttle) as server:
        upload(server, tries=2)
        over.set()
    assert server.objects["b/update"] == BODY


@both_stacks
@plain_and_tls
def test_interim_response_does_not_end_an_upload(upload, has_tls):
    def encourage(handler):
        handler.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        handler.wfile.flush()
        accept(handler)

    with server_with(encourage, has_tls) as server:
        upload(server)
    assert server.count("PUT", "b/update") == 1


@pytest.mark.parametrize("received", [1000, len(BODY)])
@pytest.mark.parametrize("last_bytes", [b"", b"not a TLS record"])
def test_break_after_the_handshake_is_not_blamed_on_tls(received, last_bytes):
    def break_off(handler):
        handler.rfile.read(received)
        socket.socket.sendall(handler.connection, last_bytes)
        reset(handler)

    with server_with(break_off, has_tls=True) as server, pytest.raises(StoreUnreachable) as raised:
        upload_without_cuts(server)
    assert "the connection broke" in str(raised.value)
    assert "http://" not in str(raised.value)


def test_pause_in_an_upload_may_exceed_the_connect_timeout():
    def pause(handler):
        time.sleep(1)
        accept(handler)

    with server_with(pause) as server:
        upload_without_cuts(server, connect=0.3)
    assert server.count("PUT", "b/update") == 1


def test_read_timeout_ends_a_stalled_upload(over):
    with server_with(lambda _: over.wait()) as server:
        with pytest.raises(StoreUnreachable):
            upload_without_cuts(server, read=0.2)
        over.set()


@linux_only
@pytest.mark.parametrize("is_link_down", [False, True])
def test_watchdog_tells_an_outage_from_a_dead_connection(is_link_down):
    findings = []
    probed = threading.Event()

    class NotingRule(LagRule):
        def should_cut(self, transfer):
            if transfer.outage or transfer.is_lost:
                findings.append(transfer.is_lost)
                probed.set()
            return False

    def lose_packets(handler):
        start = handler.rfile.read(1 << 20)
        deaf = [handler.server.socket] if is_link_down else []
        deaf.append(handler.connection)
        for sock in deaf:
            drop_packets(sock)
        probed.wait(60)
        for sock in deaf:
            sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
        accept(handler, start)

    with server_with(lose_packets) as server, closing(Watchdog()) as watchdog:
        watchdog.rule = NotingRule()
        with watchdog.begin(len(BODY), is_upload=True, repeats=0).waiting():
            upload_without_cuts(server)
    assert findings[0] is not is_link_down
