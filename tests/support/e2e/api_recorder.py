"""A proxy for the API server that records requests as RBAC permissions."""

import http.client
import json
import re
import threading
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qs, urlsplit

from support.e2e.api_server import api_server
from support.servers import HttpServer, hang_up

PATH = re.compile(
    r"/(?:api/v1|apis/(?P<group>[^/]+)/[^/]+)"
    r"(?:/namespaces/(?P<namespace>[^/]+))?"
    r"/(?P<resource>[a-z]+)(?:/(?P<name>[^/]+))?(?:/(?P<sub>[a-z]+))?"
)
VERBS = {"POST": "create", "PUT": "update", "PATCH": "patch"}
HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "host", "content-length"}


@dataclass(frozen=True)
class Call:
    """A resource request and its response status."""

    group: str
    resource: str
    verb: str
    namespace: str
    status: int

    @property
    def right(self):
        return self.group, self.resource, self.verb


def call(method, url, status):
    """Map a request to its RBAC attributes; return None for non-resource requests."""
    parts = urlsplit(url)
    match = PATH.fullmatch(parts.path)
    if not match:
        return None
    query = parse_qs(parts.query)
    if method == "GET":
        watches = query.get("watch", [""])[0] in ("true", "1")
        verb = "get" if match["name"] else "watch" if watches else "list"
    elif method == "DELETE":
        verb = "delete" if match["name"] else "deletecollection"
    else:
        verb = VERBS[method]
    resource = f"{match['resource']}/{match['sub']}" if match["sub"] else match["resource"]
    return Call(match["group"] or "", resource, verb, match["namespace"] or "", status)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def _pass_on(self):
        recorder = self.server.recorder
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {
            name: value for name, value in self.headers.items() if name.lower() not in HOP_BY_HOP
        }
        upstream = http.client.HTTPSConnection(recorder.address, context=recorder.tls, timeout=600)
        try:
            upstream.request(self.command, self.path, body or None, headers)
            recorder.upstream_sockets.append(upstream.sock)
            response = upstream.getresponse()
            recorder.note(self.command, self.path, response.status)
            self.send_response_only(response.status, response.reason)
            for name, value in response.getheaders():
                if name.lower() not in HOP_BY_HOP:
                    self.send_header(name, value)
            self.send_header("Connection", "close")  # watches have no Content-Length
            self.end_headers()
            with suppress(OSError):  # the client disconnected, as watchers do
                while piece := response.read1(1 << 16):
                    self.wfile.write(piece)
        finally:
            upstream.close()
        self.close_connection = True

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _pass_on  # noqa: N815

    def log_message(self, *_):
        pass


class _Server(HttpServer):
    def handle_error(self, request, client_address):
        """Ignore errors from stopped clients."""


class ApiRecorder:
    """Serve plain HTTP on loopback; clients supply their own token."""

    def __init__(self):
        url, self.tls = api_server()
        self.address = url.netloc
        self.calls = set()
        self.upstream_sockets = []
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.recorder = self
        self.endpoint = f"http://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True
        )
        self._thread.start()

    def note(self, method, url, status):
        found = call(method, url, status)
        if found is not None:
            self.calls.add(found)

    def kubeconfig(self, token):
        """Return a kubeconfig that uses this proxy with the given token."""
        return json.dumps(
            {
                "apiVersion": "v1", "kind": "Config", "current-context": "recorded",
                "clusters": [{"name": "recorded", "cluster": {"server": self.endpoint}}],
                "users": [{"name": "recorded", "user": {"token": token}}],
                "contexts": [{"name": "recorded", "context": {"cluster": "recorded", "user": "recorded"}}],
            }
        )  # fmt: skip

    def close(self):
        self._server.shutdown()
        self._server.server_close()
        for connection in self.upstream_sockets:
            hang_up(connection)  # a watch would wait for its next event
        self._thread.join()
