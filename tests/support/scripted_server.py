"""An HTTP server whose S3 responses are scripted by a test."""

from __future__ import annotations

import http.client
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from typing import TYPE_CHECKING, NamedTuple

from support.servers import HttpServer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

_NOT_PASSED_ON = {"connection", "transfer-encoding", "date", "server"}


class Request(NamedTuple):
    method: str
    path: str
    """With its query."""
    headers: Mapping[str, str]
    body: bytes = b""


class Reply(NamedTuple):
    status: int
    body: bytes = b""
    headers: Mapping[str, str] = {}


def refusal(code: str, status: int = 403, **headers: str) -> Reply:
    """Build an S3 error response. Underscores in header names become hyphens."""
    body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>secret text</Message></Error>"
    return Reply(status, body.encode(), {n.replace("_", "-"): v for n, v in headers.items()})


@contextmanager
def serving(
    answer: Callable[[Request], Reply], certificate: Path | ssl.SSLContext | None = None
) -> Iterator[tuple[str, list[Request]]]:
    """Yield the endpoint and the list of received requests. A certificate and key enable TLS."""
    requests: list[Request] = []

    class Front(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, *_: object) -> None:
            """Silent."""

        def handle_any(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            request = Request(self.command, self.path, dict(self.headers), body)
            requests.append(request)
            reply = answer(request)
            self.send_response_only(reply.status)
            usual = {"Date": self.date_time_string(), "Content-Length": str(len(reply.body))}
            for name, value in (usual | dict(reply.headers)).items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(reply.body)

        do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = handle_any  # noqa: N815

    class Server(HttpServer):
        def handle_error(self, *_: object) -> None:
            """Ignore client disconnects."""

    server = Server(("127.0.0.1", 0), Front)
    scheme = "http"
    if certificate is not None:
        scheme, context = "https", certificate
        if not isinstance(context, ssl.SSLContext):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(
        target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True
    )
    thread.start()
    try:
        yield f"{scheme}://127.0.0.1:{server.server_port}", requests
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def passed_on(request: Request, endpoint: str) -> Reply:
    """Forward a request to ``endpoint``, keeping the Host header that the client signed."""
    connection = http.client.HTTPConnection(endpoint.partition("://")[2], timeout=30)
    try:
        connection.putrequest(
            request.method, request.path, skip_host=True, skip_accept_encoding=True
        )
        for name, value in request.headers.items():
            connection.putheader(name, value)
        connection.endheaders(request.body)
        answer = connection.getresponse()
        headers = {n: v for n, v in answer.getheaders() if n.lower() not in _NOT_PASSED_ON}
        return Reply(answer.status, answer.read(), headers)
    finally:
        connection.close()
