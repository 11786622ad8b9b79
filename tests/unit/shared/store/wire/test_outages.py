"""Detection of an unreachable store while requests are retried."""

import socket
import threading

import pytest
from support.scripted_server import Reply, serving
from support.thread_check import stop_idle_monitors

from gradsharding._shared.store.wire import outages
from gradsharding._shared.store.wire.connections import Connections, NoResponse
from gradsharding._shared.store.wire.outages import QUIET_SECONDS, Reachability, probe
from gradsharding._shared.store.wire.requests import Request, Sender
from gradsharding._shared.store.wire.retry import COORDINATOR_POLICY, RetryPolicy
from gradsharding.cli.ui.outages import showing_outages

ORIGIN = "http://store.test:9000"


class Store:
    """A Reachability with a manual clock and a scripted probe."""

    def __init__(self, cause=""):
        self.now, self.cause, self.probes, self.messages = 0.0, cause, 0, []
        self.during_probe = lambda: None
        self.state = Reachability(ORIGIN, self.probe, self.messages.append, lambda: self.now)

    def probe(self):
        self.probes += 1
        self.during_probe()
        return self.cause

    def wait(self, seconds):
        for _ in range(int(seconds * 4)):
            self.now += 0.25
            self.state.check()


def test_silent_store_is_reported_once_per_outage():
    store = Store("no response")
    store.wait(100)
    store.state.begin("request")
    store.wait(1.75)
    assert (store.probes, store.messages) == (0, [])
    store.wait(0.25)
    assert store.messages == [store.state.outage]
    assert ORIGIN in store.state.outage
    assert "no response" in store.state.outage
    store.wait(600)
    assert len(store.messages) == 1
    store.state.responded()
    assert (store.state.outage, len(store.messages)) == ("", 2)
    store.wait(3)
    assert len(store.messages) == 3


@pytest.mark.parametrize("cause", ["no connection", "the host name does not resolve", "HTTP 503"])
def test_repeated_failures_are_reported_without_probe(cause):
    store = Store()
    store.state.begin("request")
    store.state.failed("request", cause)
    store.state.failed("request", cause)
    store.wait(3)
    assert cause in store.state.outage
    assert store.probes == 0


def test_slow_transfer_is_not_an_outage():
    store = Store()
    store.state.begin("upload")
    store.state.failed("upload", "the connection broke")
    store.wait(60)
    assert (store.probes, store.messages) == (30, [])


def test_responses_to_other_requests_prevent_probes():
    store = Store("no response")
    store.state.begin("upload")
    for _ in range(10):
        store.wait(1.75)
        store.state.responded()
    assert (store.probes, store.messages) == (0, [])


def test_response_during_probe_overrides_it():
    store = Store("no response")
    store.during_probe = store.state.responded
    store.state.begin("request")
    store.wait(3)
    assert (store.probes, store.messages) == (1, [])


def test_outage_is_forgotten_when_nothing_waits():
    store = Store("no response")
    store.state.begin("request")
    store.wait(3)
    store.state.end("request")
    store.wait(30)
    assert not store.state.is_idle
    store.wait(30)
    assert store.state.is_idle
    assert store.probes == 1


def test_default_retries_outlast_quiet_period():
    """Otherwise a round would retry a refused connection without reporting it."""
    policy = COORDINATOR_POLICY
    assert sum(policy.longest_pause(n) / 2 for n in range(1, policy.tries)) > QUIET_SECONDS


def direct():
    return Connections(lambda: None, proxies={})


@pytest.mark.parametrize(("status", "cause"), [(403, ""), (501, ""), (502, "HTTP 502")])
def test_probe_is_unsigned_and_accepts_denial(status, cause):
    with serving(lambda _: Reply(status)) as (endpoint, requests):
        assert probe(endpoint, direct(), 60) == cause
    assert [(one.method, one.path) for one in requests] == [("HEAD", "/")]


def test_probe_detects_refused_connection():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert probe(f"http://127.0.0.1:{closed.getsockname()[1]}", direct(), 60) == "no connection"


def test_probe_abandons_hanging_name_resolution():
    release = threading.Event()

    class Hanging:
        def send(self, *_):
            release.wait()
            raise NoResponse("late", ORIGIN, "", was_sent=False)

    try:
        assert "no response" in probe(ORIGIN, Hanging(), 0.01)
    finally:
        release.set()


def test_request_is_reported_and_still_succeeds(capsys):
    """The server fails until the outage is known."""
    printed = []

    def answer(_request):
        printed.append(capsys.readouterr().err)
        return Reply(200 if outages.current_outage(endpoint) and any(printed) else 503)

    sender = Sender(direct(), RetryPolicy(tries=2000, pause=0.05, max_pause=0.05))
    with showing_outages(), serving(answer) as (endpoint, _):
        url = f"{endpoint}/bucket/key?X-Amz-Signature=secret"
        assert sender.send(Request("read", "GET"), "bucket", lambda: url).status == 200
    lines = "".join([*printed, capsys.readouterr().err]).splitlines()
    down, up = (line for line in lines if endpoint in line)
    assert "HTTP 503" in down
    assert "secret" not in down + up
    assert outages.current_outage(endpoint) == ""


def test_only_monitors_without_waiters_are_stopped():
    connections = direct()
    watch = outages.Watch()
    with serving(lambda _: Reply(200)) as (endpoint, _):
        before = set(threading.enumerate())
        watch.start(endpoint, connections)
        [monitor] = set(threading.enumerate()) - before
        stop_idle_monitors()
        other = outages.Watch()
        other.start(endpoint, connections)
        assert set(threading.enumerate()) - before == {monitor}  # it is still shared
        other.stop()
        watch.stop()
        stop_idle_monitors()
        watch.start(endpoint, connections)  # this would keep a running monitor alive
        monitor.join(30)
        watch.stop()
        assert not monitor.is_alive()
