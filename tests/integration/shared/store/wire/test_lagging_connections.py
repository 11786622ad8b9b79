"""Both HTTP stacks replace a lagging connection. Each case waits for the real two seconds."""

import socket
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import numpy as np
import pytest
from support.forward_proxy import CERTIFICATE, server_context
from support.reducer.object_server import ObjectServer, send_start_of_range
from support.reducer.shards import make_shard
from support.scripted_server import Reply, refusal, serving
from support.servers import hang_up

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.requests import LAGGED_REQUESTS
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.transport.connection import operations
from gradsharding.client import Store
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network import s3_client, watchdog
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import UrlKind

pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux counts a socket's bytes"
)

# A single try shows that a cut uses none, and that no timeout has saved the request.
ONE_TRY = RetryPolicy(tries=1, connect=60)
REDUCER_ONE_TRY = s3_client.RetryPolicy(tries=1, idle_seconds=60)
BODY = np.random.default_rng(0).bytes(8 << 20)
SENT = 300_000
# Later versions may report a cut as an error, which discards the unfinished read.
TLS_MAY_DISCARD = ssl.OPENSSL_VERSION_INFO >= (3, 1)

plain_and_tls = pytest.mark.parametrize("has_tls", [False, True])


@contextmanager
def server_with(fault, method, path, has_tls=False):
    """Yield a server that meets the first such request with ``fault``, and then with silence."""
    over = threading.Event()

    def then_silence(handler):
        fault(handler)
        over.wait()
        handler.close_connection = True

    def faults(*request):
        return then_silence if request == (method, path, 1) else None

    with ObjectServer(faults, tls=server_context() if has_tls else None) as server:
        # A buffer that grows by itself may take so much of an upload that a cut is too costly.
        server._server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        try:
            yield server
        finally:
            over.set()


def nothing(_handler):
    pass


def site_of(origin):
    return Store(origin, "b", "key", "secret", ca_file=str(CERTIFICATE), retry_policy=ONE_TRY)


def allowed(origin):
    return AllowedOrigins((origin,), ca_file=str(CERTIFICATE))


def channel_to(origin):
    deadline = time.monotonic() + 600
    return closing(s3_client.Channel(allowed(origin), Cancellation(), deadline, REDUCER_ONE_TRY))


def first_offsets(server, path):
    requests = zip(server.requests, server.headers, strict=True)
    ranges = [headers["Range"] for request, headers in requests if request == ("GET", path)]
    return [int(text.removeprefix("bytes=").partition("-")[0]) for text in ranges]


@pytest.mark.parametrize(("is_streamed", "has_tls"), [(False, False), (True, False), (True, True)])
def test_reducer_resumes_a_silent_read_at_its_offset(is_streamed, has_tls):
    sent = 700_000 if is_streamed else SENT  # in the second block of a stream

    def start(handler):
        send_start_of_range(handler, server.objects["update-1"], sent)

    with server_with(start, "GET", "update-1", has_tls) as server:
        tensors = [("F32", 500_000)]
        shard = make_shard(
            server, tensors, [1, 2], 2_000_000, range_bytes=1 << 19, is_streamed=is_streamed
        )
        result = reduce(shard.task, allowed(server.origin), retry_policy=REDUCER_ONE_TRY)

    assert server.objects["part-1"] == shard.header + shard.expected
    assert result.retries >= 1
    first, *later = first_offsets(server, "update-1")
    kept = 1 << 19 if has_tls and TLS_MAY_DISCARD else sent
    assert any(kept <= offset - first <= sent for offset in later)


@plain_and_tls
def test_reducer_repeats_an_upload_that_the_store_does_not_read(has_tls):
    with server_with(nothing, "PUT", "part", has_tls) as server:
        with channel_to(server.origin) as channel:
            channel.put(server.url("part"), UrlKind.PART, BODY)
        assert server.objects["part"] == BODY
        assert (channel.retries, server.connections) == (1, 2)


@plain_and_tls
def test_site_resumes_a_silent_read_at_its_offset(has_tls):
    body = BODY * 2
    sent = len(BODY) + SENT  # in the second chunk of 8 MiB

    def start(handler):
        send_start_of_range(handler, body, sent)

    before = LAGGED_REQUESTS.count
    with server_with(start, "GET", "b/model", has_tls) as server:
        etag = server.put("b/model", body)
        response = operations.read_range(site_of(server.origin), "model", 10, 9 << 20, etag)

    assert response.body == body[10 : 10 + (9 << 20)]
    first, second = first_offsets(server, "b/model")
    kept = sent - (128 << 10) if has_tls and TLS_MAY_DISCARD else sent
    assert first == 10
    assert kept <= second - first <= sent
    assert LAGGED_REQUESTS.count > before


@plain_and_tls
def test_site_repeats_an_upload_that_the_store_does_not_read(has_tls):
    with server_with(nothing, "PUT", "b/update", has_tls) as server:
        operations.put_bytes(site_of(server.origin), "update", BODY)
        assert server.objects["b/update"] == BODY


def test_nothing_is_received_after_a_cut():
    dog = watchdog.Watchdog(lambda _thread: None)
    dog.rule.should_cut = lambda _transfer: True
    attempt = dog.begin(0, is_upload=False, repeats=0)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=60) as client,
        listener.accept()[0] as peer,
        attempt.waiting(),
    ):
        attempt.watch(client)
        attempt.cut_if_lagging()
        peer.sendall(b"the rest of the headers")
        with suppress(ConnectionResetError):
            assert client.recv(100) == b""


def test_cut_is_not_taken_for_the_end_of_a_response():
    def without_length(handler):
        handler.wfile.write(b"HTTP/1.1 200 OK\r\n\r\nthe first h")
        handler.wfile.flush()

    with server_with(without_length, "GET", "b/pointer") as server:
        server.put("b/pointer", b"the first half and the second")
        body = operations.read(site_of(server.origin), "pointer", 100)
    assert body == b"the first half and the second"


@contextmanager
def server_that_ignores_its_first_handshake():
    with ObjectServer(tls=server_context()) as server:
        listener = server._server
        accept = listener.get_request
        ignored = []

        def get_request():
            if ignored:
                return accept()
            ignored.append(socket.socket.accept(listener.socket)[0])
            raise OSError("ignored")

        listener.get_request = get_request
        yield server
        hang_up(ignored[0])
        ignored[0].close()


def test_reducer_replaces_a_connection_whose_handshake_stalls():
    with server_that_ignores_its_first_handshake() as server:
        with channel_to(server.origin) as channel:
            channel.put(server.url("record"), UrlKind.RECORD, b"record")
        assert server.objects["record"] == b"record"


def test_site_replaces_a_connection_whose_handshake_stalls():
    with server_that_ignores_its_first_handshake() as server:
        operations.put_bytes(site_of(server.origin), "scores", b"scores")
        assert server.objects["b/scores"] == b"scores"


def test_conditional_write_that_was_cut_after_it_took_effect_has_won():
    stored = []
    over = threading.Event()

    def answer(request):
        if request.method != "PUT":
            return Reply(200, b"".join(stored))
        if stored:
            return refusal("PreconditionFailed", 412)
        stored.append(request.body)
        over.wait()
        return Reply(200)

    with serving(answer) as (endpoint, _):
        credentials = static("key", "secret", None)
        bucket = S3Bucket.connect(
            endpoint, "bucket", "us-east-1", credentials, retry_policy=ONE_TRY
        )
        try:
            assert bucket.put_new("plan.json", b"mine")
        finally:
            over.set()


def test_completion_is_never_cut():
    """It outlasts another request, which starts later and is cut."""
    repeated = threading.Event()
    completing = threading.Event()

    def answer(request):
        if request.method == "POST":
            completing.set()
            repeated.wait()
            result = (
                b"<CompleteMultipartUploadResult><ETag>e-1</ETag></CompleteMultipartUploadResult>"
            )
            return Reply(200, result)
        if request.method == "GET" and sum(seen.method == "GET" for seen in requests) == 1:
            repeated.wait()
        return Reply(200)

    def read_meanwhile():
        completing.wait()
        try:
            operations.read(site_of(endpoint), "pointer", 100)
        finally:
            repeated.set()

    with serving(answer) as (endpoint, requests):
        reader = threading.Thread(target=read_meanwhile)
        reader.start()
        etag, _ = operations.complete(site_of(endpoint), "update", "id", {1: "e"}, replace=False)
        reader.join()

    assert etag == "e-1"
    assert sum(request.method == "POST" for request in requests) == 1


def test_deletions_and_withdrawals_are_never_cut():
    """A cut one could arrive after its key was written again. They outlast a later read, which is cut."""
    repeated = threading.Event()
    deleting = threading.Semaphore(0)

    def answer(request):
        if request.method in ("DELETE", "POST", "PUT"):
            deleting.release()
            repeated.wait()
        elif request.method == "GET" and sum(seen.method == "GET" for seen in requests) == 1:
            repeated.wait()
        return Reply(200, b"<DeleteResult/>")

    with serving(answer) as (endpoint, requests), ThreadPoolExecutor() as pool:
        bucket = S3Bucket.connect(endpoint, "bucket", "us-east-1", static("key", "secret", None))
        deletions = [pool.submit(bucket.delete, [key]) for key in ("plan.json", "not XML: \x01")]
        deletions.append(pool.submit(operations.overwrite, site_of(endpoint), "index", b"{}"))
        try:
            for _ in deletions:
                assert deleting.acquire(timeout=60)
            bucket.get("pointer")
        finally:
            repeated.set()
        for deletion in deletions:
            deletion.result()

    methods = [seen.method for seen in requests]
    assert [methods.count(method) for method in ("DELETE", "POST", "PUT", "GET")] == [1, 1, 1, 2]


def test_slow_source_of_an_upload_is_no_lag():
    class SlowBody:
        def __iter__(self):
            yield b"first"
            time.sleep(3)
            yield b"last"

    with ObjectServer() as server:
        headers = {"Content-Length": "9"}
        site_of(server.origin).ask("write", "PUT", "update", headers=headers, body=SlowBody())
        assert (server.objects["b/update"], server.count("PUT", "b/update")) == (b"firstlast", 1)


def test_watchdog_thread_ends_after_the_last_request():
    threads = []

    def start(thread):
        threads.append(thread)
        thread.start()

    dog = watchdog.Watchdog(start)
    dog.end(dog.begin(0, is_upload=False, repeats=0), is_complete=True)
    (thread,) = threads
    thread.join(60)
    assert not thread.is_alive()
