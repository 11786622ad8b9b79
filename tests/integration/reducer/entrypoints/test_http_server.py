"""The HTTP entry point as a process: concurrency, health, limits, disconnects and SIGTERM."""

import contextlib
import gzip
import http.client
import json
import re
import signal
import socket
import threading
import time
from pathlib import Path

import pytest
from support.reducer.object_server import ObjectServer, error
from support.reducer.processes import post, serving
from support.reducer.shards import make_shard

from gradsharding_reducer.entrypoints import http_server as entry_point
from gradsharding_reducer.task import Outcome, ReduceResult


@pytest.fixture
def server():
    with ObjectServer() as server:
        yield server


@pytest.fixture
def shard(server):
    return make_shard(server, [("F32", 50_000)], [1, 2], part_bytes=150_000)


@pytest.fixture(scope="module")
def shared_port():
    """The port of one reducer, shared by the tests whose requests never reach a store."""
    with serving(None) as (_, port):
        yield port


class Gate:
    """Holds the first read of source 1 until opened."""

    def __init__(self, server):
        self.reached, self._open = threading.Event(), threading.Event()
        server.faults = lambda method, path, nth: (
            self._hold if (path, nth) == ("update-1", 1) else None
        )

    def _hold(self, handler):
        self.reached.set()
        self._open.wait()
        error(handler, 503, "SlowDown")  # the reducer retries

    def open(self):
        self._open.set()


def healthz(port):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    with contextlib.closing(connection):
        connection.request("GET", "/healthz")
        return connection.getresponse().status


def in_background(call):
    results = []
    thread = threading.Thread(target=lambda: results.append(call()))
    thread.start()

    def wait():
        thread.join(30)
        return results[0]

    return wait


def send(port, document):
    connection = socket.create_connection(("127.0.0.1", port))
    connection.sendall(
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(document) + document
    )
    return connection


def test_serves_consecutive_tasks_on_one_connection(server, shard):
    document = shard.task.to_json()
    with serving(server) as (_, port):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        with contextlib.closing(connection):
            for body, headers in (
                (document, {}),
                (gzip.compress(document), {}),
                (gzip.compress(document), {"Content-Encoding": "gzip"}),
            ):
                connection.request("POST", "/", body, headers)
                response = connection.getresponse()
                assert response.status == 200
                assert response.headers["Content-Type"] == "application/json"
                assert ReduceResult.from_json(response.read()).outcome is Outcome.DONE
    assert server.objects["part-1"] + server.objects["part-2"] == shard.header + shard.expected


def test_busy_server_is_healthy_and_rejects_second_shard(server, shard):
    gate = Gate(server)
    with serving(server) as (_, port):
        first = in_background(lambda: post(port, shard.task.to_json()))
        assert gate.reached.wait(30)
        assert healthz(port) == 200
        status, reply, headers = post(port, shard.task.to_json())
        assert (status, headers["Retry-After"]) == (503, "1")
        assert "busy" in reply["error"]
        gate.open()
        assert first()[0] == 200
        assert post(port, shard.task.to_json())[0] == 200


@pytest.mark.parametrize(
    ("body", "headers", "status", "keyword"),
    [
        (b"{}", {}, 400, "task.version"),
        (b"nonsense", {}, 400, "JSON"),
        (b"nonsense", {"Content-Encoding": "gzip"}, 400, "gzip"),
        (gzip.compress(b" " * (17 << 20)), {}, 413, "16 MiB"),
        (b"", {"Content-Length": str(6 << 20)}, 413, "5 MiB"),
        (b"", {"Content-Length": "9" * 30}, 413, "5 MiB"),
        (b"", {"Content-Length": "-1"}, 411, "Content-Length"),
        (b"", {"Transfer-Encoding": "chunked"}, 411, "Content-Length"),
    ],
    ids=[
        "empty",
        "no JSON",
        "no gzip",
        "bomb",
        "long",
        "absurdly long",
        "negative",
        "chunked",
    ],  # explicit, because gzip output contains a timestamp
)
def test_invalid_request_gets_error_response(shared_port, body, headers, status, keyword):
    received, document, _ = post(shared_port, body, headers=headers)
    assert received == status
    assert keyword in document["error"]
    assert healthz(shared_port) == 200
    assert post(shared_port, b"{}", path="/elsewhere")[0] == 404


def test_failure_returns_500_and_logs_no_url(server, shard):
    server.faults = lambda method, path, nth: (
        (lambda handler: error(handler, 416, "InvalidRange")) if path == "update-1" else None
    )
    with serving(server, HOSTNAME="pod-1") as (process, port):
        status, reply, headers = post(port, shard.task.to_json())
        assert (status, headers["X-Reducer"]) == (500, "pod-1")
        assert set(reply) == {"error"}
        assert re.fullmatch(r"reading source 1: [\w ]+ 416 InvalidRange", reply["error"])
        process.terminate()
        log = process.stderr.read().decode()
        assert process.wait(30) == 0
    assert [json.loads(line)["error"] for line in log.splitlines()] == [reply["error"]]


def test_client_disconnect_frees_server(server, shard):
    gate = Gate(server)
    with serving(server) as (_, port):
        caller = send(port, shard.task.to_json())
        assert gate.reached.wait(30)
        caller.close()
        while (reply := post(port, shard.task.to_json()))[0] == 503:
            time.sleep(0.01)
        assert reply[0] == 200
        assert server.count("PUT", "record") == 1  # from the second request only
        gate.open()


def test_sigterm_finishes_the_running_shard(server, shard):
    gate = Gate(server)
    with serving(server) as (process, port):
        first = in_background(lambda: post(port, shard.task.to_json()))
        assert gate.reached.wait(30)
        process.send_signal(signal.SIGTERM)
        second = post(port, shard.task.to_json())
        assert (second[0], healthz(port)) == (503, 200)
        assert process.poll() is None
        gate.open()
        status, reply, _ = first()
        assert (status, reply["outcome"]) == (200, "Done")
        assert process.wait(30) == 0


def test_idle_server_exits_on_sigterm(server):
    with serving(server) as (process, _):
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0


def test_port_in_use_is_logged_as_json(server):
    with serving(server) as (_, port):
        again = serving(server, PORT=str(port))
        with pytest.raises(KeyError), again:  # the first log line has "error", not "listening"
            pass


def test_idle_timeout_exceeds_queue_proxy():
    assert entry_point._Handler.timeout > 90


def test_memory_is_released_between_shards(server):
    """Each invocation reports its own peak, and the process shrinks afterwards."""
    small = make_shard(server, [("F32", 50_000)], [1], part_bytes=150_000)
    big = [("F32", 8_000_000)]
    with serving(server) as (process, port):

        def rss():
            status = Path(f"/proc/{process.pid}/status").read_text().splitlines()
            return int(next(line for line in status if line.startswith("VmRSS")).split()[1]) * 1024

        post(port, small.task.to_json())
        idle = rss()
        shard = make_shard(server, big, [1, 1], part_bytes=16 << 20, range_bytes=8 << 20)
        peaks = [post(port, shard.task.to_json())[1]["peak_rss_bytes"] for _ in range(3)]
        assert rss() < idle + 12e6
        assert max(peaks) - min(peaks) < 8e6
        small = make_shard(server, [("F32", 50_000)], [1], part_bytes=150_000)
        assert post(port, small.task.to_json())[1]["peak_rss_bytes"] < min(peaks) - 20e6
