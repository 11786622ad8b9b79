"""The ranged reader against a server that misbehaves."""

import socket
import time
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
from support.gateway_responses import NGINX_NO_ROUTE, TRAEFIK_NO_ROUTE
from support.reducer.object_server import ObjectServer, error, reply, reset, send_start_of_range

from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import ReducerFailure, Refused
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import Channel, RetryPolicy
from gradsharding_reducer.reading.ranges import read_range
from gradsharding_reducer.task import Outcome, Refusal, SourceObject, UrlKind

BODY = bytes(range(256)) * 64
QUICK = RetryPolicy(
    idle_seconds=10.0, slowest_rate=1e5, tries=4, first_delay=0.01, longest_delay=0.02
)
IMPATIENT = replace(QUICK, idle_seconds=3.0)
"""Only for tests of a silent store; elsewhere a busy machine would trigger this timeout."""
OFFSET, LENGTH = 100, 5000


class Scene:
    """One object and one channel, with a fault on the first ``times`` GETs."""

    def __init__(self, fault=None, times=1000, retry_policy=QUICK):
        faults = lambda method, path, nth: fault if nth <= times else None  # noqa: E731
        self.server = ObjectServer(faults)
        self.etag = self.server.put("u", BODY)
        self._retry_policy = retry_policy

    def __enter__(self):
        self.server.__enter__()
        self.cancellation = Cancellation()
        allowed = AllowedOrigins((self.server.origin,))
        self.channel = Channel(
            allowed, self.cancellation, time.monotonic() + 600, self._retry_policy
        )
        return self

    def __exit__(self, *exc):
        self.channel.close()
        self.server.__exit__(*exc)

    def read(self, etag=None):
        slot = memoryview(bytearray(LENGTH))
        read_range(
            self.channel, 3, SourceObject(self.server.url("u"), etag or self.etag), OFFSET, slot
        )
        return bytes(slot)


WANTED = BODY[OFFSET : OFFSET + LENGTH]
RANGE = f"bytes {OFFSET}-{OFFSET + LENGTH - 1}/{len(BODY)}"


def partial(body=WANTED, length=LENGTH, content_range=RANGE, **headers):
    headers = {"Content-Range": content_range, "Content-Length": str(length), **headers}

    def respond(handler):
        reply(handler, 206, body, headers)
        if len(body) < length:
            handler.close_connection = True

    return respond


def test_range_request_is_pinned_with_quoted_etag():
    with Scene() as scene:
        assert scene.read() == WANTED
        assert (
            scene.read(etag=f'"{scene.etag}"') == WANTED
        )  # tasks may hold it as the store gave it
        assert {headers["If-Match"] for headers in scene.server.headers} == {f'"{scene.etag}"'}
        assert scene.server.headers[0]["Host"] == scene.server.origin.split("//")[1]
        assert scene.server.connections == 1
        assert scene.channel.retries == 0


def short_body(handler):
    send_start_of_range(handler, BODY, 1000)
    handler.close_connection = True


def reset_in_mid_body(handler):
    send_start_of_range(handler, BODY, 1000)
    reset(handler)


def slow_drip(handler):
    """Send fast enough to avoid the idle timeout, but too slowly to finish."""
    headers = {"Content-Range": RANGE, "Content-Length": str(LENGTH)}
    reply(handler, 206, WANTED, headers, bytes_per_second=LENGTH / 60)


def silence(handler):
    handler.rfile.read()  # until the client hangs up
    handler.close_connection = True


def shut_down(handler):
    handler.close_connection = True


@pytest.mark.parametrize(
    "fault",
    [
        lambda handler: error(handler, 503, "SlowDown"),
        lambda handler: error(handler, 500, "InternalError"),
        lambda handler: error(handler, 429, "TooManyRequests"),
        lambda handler: error(handler, 400, "RequestTimeout"),
        short_body,
        reset_in_mid_body,
        slow_drip,
        silence,
        shut_down,
        lambda handler: handler.wfile.write(b"nonsense\r\n\r\n"),
    ],
    ids=[
        "503",
        "500",
        "429",
        "400-timeout",
        "short-body",
        "reset",
        "drip",
        "silence",
        "hang-up",
        "nonsense",
    ],
)
def test_transient_failure_is_retried(fault):
    waits = fault in (silence, slow_drip)
    times = 1 if waits else 2
    with Scene(fault, times, retry_policy=IMPATIENT if waits else QUICK) as scene:
        assert scene.read() == WANTED
        assert scene.channel.retries == times
        assert scene.server.count("GET", "u") == times + 1


def test_exhausted_retries_report_last_error_without_url():
    with Scene(lambda handler: error(handler, 503, "SlowDown")) as scene:
        with pytest.raises(ReducerFailure, match=r"source 3.* 4 attempts.*503 SlowDown") as caught:
            scene.read()
        assert scene.server.count("GET", "u") == 4
        assert "http" not in str(caught.value)


def test_fewer_retries_after_budget_expires():
    with Scene(lambda handler: error(handler, 503, "SlowDown")) as scene:
        scene.channel = Channel(
            AllowedOrigins((scene.server.origin,)), Cancellation(), time.monotonic() - 1, QUICK
        )
        with pytest.raises(ReducerFailure, match="3 attempts"):
            scene.read()


def test_refused_connection_is_reported():
    with Scene() as scene:
        origin = scene.server.origin
        url = scene.server.url("u")
    channel = Channel(AllowedOrigins((origin,)), Cancellation(), time.monotonic() + 600, QUICK)
    with pytest.raises(ReducerFailure, match="Connection refused"):
        read_range(channel, 0, SourceObject(url, "e"), 0, memoryview(bytearray(1)))


def test_reset_while_connecting_is_retried(monkeypatch):
    connect, resets = socket.create_connection, [ConnectionResetError()]

    def reset_once(*arguments):
        if resets:
            raise resets.pop()
        return connect(*arguments)

    monkeypatch.setattr(socket, "create_connection", reset_once)
    with Scene() as scene:
        assert scene.read() == WANTED
        assert scene.channel.retries == 1


@pytest.mark.parametrize(
    ("fault", "pattern"),
    [
        (lambda handler: reply(handler, 200, BODY), "200.*206.*Range"),
        (partial(content_range=f"bytes 0-{LENGTH - 1}/{len(BODY)}"), "100-5099.*bytes 0-4999"),
        (partial(content_range="nonsense"), "100-5099.*nonsense"),
        (partial(body=WANTED[:10], length=10), "100-5099.* 10 bytes"),
        (lambda handler: reply(handler, 302, b"", {"Location": "/moved"}), "302.*redirect"),
        (lambda handler: error(handler, 416, "InvalidRange"), "416 InvalidRange"),
    ],
    ids=["200", "other-range", "no-range", "short-range", "redirect", "416"],
)
def test_protocol_violation_is_not_retried(fault, pattern):
    with Scene(fault) as scene:
        with pytest.raises(ReducerFailure, match=pattern) as caught:
            scene.read()
        assert scene.server.count("GET", "u") == 1
        assert "http:" not in str(caught.value)


@pytest.mark.parametrize(
    ("fault", "outcome", "status", "code"),
    [
        (lambda handler: error(handler, 404, "NoSuchKey"), Outcome.SOURCE_GONE, 404, "NoSuchKey"),
        (
            lambda handler: error(handler, 412, "PreconditionFailed"),
            Outcome.SOURCE_GONE,
            412,
            "PreconditionFailed",
        ),
        (partial(ETag='"another"'), Outcome.SOURCE_GONE, 206, "ETagChanged"),
        (lambda handler: error(handler, 403, "AccessDenied"), Outcome.DENIED, 403, "AccessDenied"),
        (lambda handler: error(handler, 400, "ExpiredToken"), Outcome.DENIED, 400, "ExpiredToken"),
        (
            lambda handler: reply(
                handler, 403, b"<Code>\x1b[31m</Code>", {"x-amz-request-id": "1"}
            ),
            Outcome.DENIED,
            403,
            "",
        ),
    ],
    ids=["404", "412", "etag", "403", "token", "hostile-code"],
)
def test_store_rejection_maps_to_outcome(fault, outcome, status, code):
    with Scene(fault) as scene:
        with pytest.raises(Refused) as caught:
            scene.read()
        assert caught.value.outcome is outcome
        assert caught.value.refusal == Refusal(UrlKind.SOURCE, 3, status, code)
        assert scene.server.count("GET", "u") == (4 if status == 404 else 1)  # it may be mistaken


@pytest.mark.parametrize("response", [TRAEFIK_NO_ROUTE, NGINX_NO_ROUTE, (521, b""), (530, b"")])
def test_gateway_cannot_say_that_a_source_is_gone(response):
    def fault(handler):
        reply(handler, *response)

    with Scene(fault, times=2) as scene:
        assert scene.read() == WANTED
    with Scene(fault) as scene, pytest.raises(ReducerFailure, match=str(response[0])):
        scene.read()


def test_error_code_in_a_later_chunk_is_found():
    def fault(handler):
        handler.send_response(404)
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        for chunk in (b"<Error>", b"<Code>NoSuchKey</Code></Error>", b""):
            handler.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))

    with Scene(fault) as scene, pytest.raises(Refused) as caught:
        scene.read()
    assert caught.value.outcome is Outcome.SOURCE_GONE


def test_replaced_object_is_source_gone():
    with Scene() as scene:
        assert scene.read() == WANTED
        scene.server.put("u", BODY[::-1])
        with pytest.raises(Refused) as caught:
            scene.read()
        assert caught.value.refusal.status == 412


@pytest.mark.parametrize(
    ("url", "refused"),
    [
        ("http://127.0.0.1:{other}/u", True),
        ("https://127.0.0.1:{allowed}/u", True),
        ("file:///u", False),
        ("http://user@127.0.0.1:{allowed}/u", False),
        ("http://127.0.0.1:99999/u", False),
        ("http://127.0.0.1:{allowed}/u\r\nX: y", False),
        ("nonsense", False),
    ],
)
def test_other_origin_is_denied_and_invalid_url_fails(url, refused):
    with Scene() as scene, ObjectServer() as other:
        url = url.format(
            allowed=urlsplit(scene.server.origin).port, other=urlsplit(other.origin).port
        )
        with pytest.raises(Refused if refused else ReducerFailure) as caught:
            read_range(scene.channel, 1, SourceObject(url, "e"), 0, memoryview(bytearray(1)))
        if refused:
            assert caught.value.refusal == Refusal(UrlKind.SOURCE, 1, None, "OriginNotAllowed")
        assert scene.server.connections == other.connections == 0


@pytest.mark.parametrize(
    ("allowed", "url"),
    [
        ("http://s:80", "http://s/x"), ("http://s", "http://s:80/x"), ("https://S:443", "https://s/x"),
        ("https://[::1]", "https://[::1]:443/x"), ("http://a http://s:9", "http://s:9/x"),
    ],
)  # fmt: skip
def test_default_ports_and_case_do_not_matter(allowed, url):
    AllowedOrigins(tuple(allowed.split())).address(url, UrlKind.SOURCE)


def test_no_origin_is_allowed_by_default():
    with pytest.raises(Refused):
        AllowedOrigins.from_environment({}).address("http://s/x", UrlKind.RECORD)
