"""An S3 proxy that holds requests, so that tests can pause a round at an exact protocol step.

Requests are forwarded unchanged because their Host header is signed; the store and the functions
both see the proxy's address.
"""

import http.client
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

from support.servers import HttpServer

HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "proxy-connection"}


@dataclass
class Request:
    """One request. ``port`` is the client's port; ``status`` is 0 until the store responds."""

    method: str
    key: str
    query: dict
    client: str
    port: int
    size: int
    user_agent: str | None
    status: int = 0

    @property
    def is_from_reducer(self):
        """The reducer's HTTP client is the only one that does not name itself."""
        return self.user_agent is None

    @property
    def is_part(self):
        return self.method == "PUT" and "partNumber" in self.query

    @property
    def part(self):
        return int(self.query["partNumber"][0])

    @property
    def is_complete(self):
        return self.method == "POST" and "uploadId" in self.query

    def is_put_of(self, suffix):
        return self.method == "PUT" and not self.is_part and self.key.endswith(suffix)

    @property
    def is_record(self):
        return self.method == "PUT" and "/shards/" in self.key


class Hold:
    """Hold requests until ``release`` forwards them or ``drop`` discards them."""

    response = None
    """What a discarded request gets. None closes its connection."""

    def __init__(self, matches, limit=None):
        self._matches, self._limit = matches, limit
        self._free, self._arrived = threading.Event(), threading.Condition()
        self._passes = True
        self.requests = []

    def takes(self, request):
        with self._arrived:
            full = self._limit is not None and len(self.requests) >= self._limit
            if self._free.is_set() or full or not self._matches(request):
                return False
            self.requests.append(request)
            self._arrived.notify_all()
            return True

    def verdict(self):
        """Wait, then return whether to forward the request."""
        self._free.wait()
        return self._passes

    def receives(self, count, seconds):
        """Return whether ``count`` requests are held within that time."""
        with self._arrived:
            return self._arrived.wait_for(lambda: len(self.requests) >= count, seconds)

    def wait(self, count=1, seconds=90):
        """Wait until ``count`` requests are held."""
        done = self.receives(count, seconds)
        assert done, f"{len(self.requests)} of {count} requests came within {seconds} s"
        return self.requests

    def release(self):
        self._free.set()

    def drop(self):
        self._passes = False
        self._free.set()


class Rejection(Hold):
    """Respond to requests with an S3 error at once, until ``drop`` is called."""

    def __init__(self, matches, status, body):
        super().__init__(matches)
        self.response = status, None, [("Content-Type", "application/xml")], body

    def verdict(self):
        return False


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1

    def _pass_on(self):
        proxy, parts = self.server.proxy, urlsplit(self.path)
        query = parse_qs(parts.query, keep_blank_values=True)
        key = unquote(parts.path)
        size = int(self.headers.get("Content-Length", 0))
        user_agent = self.headers.get("User-Agent")
        request = Request(self.command, key, query, *self.client_address[:2], size, user_agent)
        body = self.rfile.read(size)
        if len(body) < size:  # the client is gone, and the store would wait for the rest
            self.close_connection = True
            return
        proxy.log.append(request)
        hold = proxy.discarding_hold(request)
        response = hold.response if hold else self._forward(proxy.target, body)
        if response is None:
            self.close_connection = True
            return
        status, reason, headers, content = response
        request.status = status
        self.send_response_only(status, reason)
        for name, value in headers:
            if name.lower() not in HOP_BY_HOP | {"content-length"}:
                self.send_header(name, value)
        length = {name.lower(): value for name, value in headers}.get("content-length")
        self.send_header(
            "Content-Length", length if self.command == "HEAD" and length else str(len(content))
        )
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = _pass_on  # noqa: N815 - the base class's names

    def _forward(self, target, body):
        upstream = http.client.HTTPConnection(target, timeout=60)
        try:
            upstream.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
            for name, value in self.headers.items():
                if name.lower() not in HOP_BY_HOP:
                    upstream.putheader(name, value)
            upstream.endheaders(body or None)
            response = upstream.getresponse()
            return response.status, response.reason, response.getheaders(), response.read()
        finally:
            upstream.close()

    def log_message(self, *_):
        pass


class _Server(HttpServer):
    def handle_error(self, request, client_address):
        """Ignore errors from killed clients."""


class S3Proxy:
    """Proxy for ``target`` (host:port), listening on a local address that pods can reach."""

    def __init__(self, target, host):
        self.target = target
        self.log = []
        self._holds, self._paces = [], []
        self._turn = threading.Lock()
        self._server = _Server((host, 0), _Handler)
        self._server.proxy = self
        self.port = self._server.server_address[1]
        self.host, self.endpoint = host, f"http://{host}:{self.port}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True
        )
        self._thread.start()

    def hold(self, matches, limit=None):
        """Hold back requests that match, at most ``limit`` of them."""
        made = Hold(matches, limit)
        self.add(made)
        return made

    def add(self, hold):
        self._holds.append(hold)

    def pace(self, matches, seconds):
        """Forward matching requests one at a time, ``seconds`` apart."""
        self._paces.append((matches, seconds))

    def discarding_hold(self, request):
        """Wait while the request is held. Return the hold that discards it, or None."""
        for matches, seconds in self._paces:
            if matches(request):
                with self._turn:
                    time.sleep(seconds)  # the pace itself, not a wait for something
        for hold in self._holds:
            if hold.takes(request) and not hold.verdict():
                return hold
        return None

    def reset(self):
        """Forget holds and the log, between tests."""
        for hold in self._holds:
            hold.drop()
        self._holds, self._paces, self.log = [], [], []

    def parts_written(self):
        """Count successful uploads by part number."""
        counts = {}
        for request in list(self.log):
            if request.is_part and request.status == 200:
                counts[request.part] = counts.get(request.part, 0) + 1
        return counts

    def close(self):
        self.reset()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def own_address(endpoint):
    """Return the local address that routes to the store, which the nodes can also reach."""
    parts = urlsplit(endpoint)
    with socket.create_connection((parts.hostname, parts.port or 80), timeout=10) as connection:
        return connection.getsockname()[0]


def process_of(request, proxy_port, pids):
    """Identify which of ``pids`` sent a held request, by the owner of its socket."""
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        local, remote = (int(address.split(":")[1], 16) for address in fields[1:3])
        if (local, remote) == (request.port, proxy_port):
            wanted = f"socket:[{fields[9]}]"
            for pid in pids:
                for entry in Path(f"/proc/{pid}/fd").iterdir():
                    with suppress(OSError):
                        if str(entry.readlink()) == wanted:
                            return pid
    raise AssertionError("the held request comes from none of the operators")
