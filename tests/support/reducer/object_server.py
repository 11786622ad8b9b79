"""An in-memory object server with ranged GETs, If-Match, PUTs and scripted faults."""

import contextlib
import hashlib
import re
import socket
import struct
import threading
import time
from http.server import BaseHTTPRequestHandler

from support.servers import HttpServer


class ObjectServer:
    """Calls ``faults(method, path, nth)`` before each request; ``nth`` counts per method and path.

    ``faults`` returns None to serve the request normally, or a function that receives the handler
    and responds instead. ``bytes_per_second`` throttles GET bodies per connection.
    """

    def __init__(self, faults=None, bytes_per_second=None, tls=None):
        self.objects = {}
        self.requests = []
        self.headers = []
        self.faults = faults or (lambda method, path, nth: None)
        self.bytes_per_second = bytes_per_second
        self.connections = 0
        self._lock = threading.Lock()
        self._counts = {}
        self._etags = {}
        outer = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True
            wbufsize = 65536  # status line and headers leave in one packet

            def setup(self):
                super().setup()
                outer.connections += 1

            def do_GET(self):
                outer._serve(self)

            def do_PUT(self):
                outer._serve(self)

            def log_message(self, *args):
                pass

        class Server(HttpServer):
            def handle_error(self, request, client_address):
                pass  # clients that hang up are part of the tests

        self._server = Server(("127.0.0.1", 0), Handler)
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.public_origin = None  # overrides the origin in ``url``, for requests through a proxy
        self.scheme = "https" if tls else "http"
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.005}, daemon=True
        )

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exc):
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    @property
    def origin(self):
        return f"{self.scheme}://127.0.0.1:{self._server.server_address[1]}"

    def url(self, path):
        return f"{self.public_origin or self.origin}/{path}?X-Amz-Signature=secret"

    def put(self, path, body):
        """Store an object and return its unquoted ETag."""
        self.objects[path] = bytes(body)
        return self._etag(path, self.objects[path])

    def count(self, method, path):
        return self._counts.get((method, path), 0)

    def _serve(self, handler):
        path = handler.path.split("?")[0].lstrip("/")
        method = handler.command
        with self._lock:
            nth = self._counts[method, path] = self._counts.get((method, path), 0) + 1
            self.requests.append((method, path))
            self.headers.append(dict(handler.headers))
        fault = self.faults(method, path, nth)
        if fault is not None:
            fault(handler)
        elif method == "PUT":
            body = handler.rfile.read(int(handler.headers["Content-Length"]))
            self.objects[path] = body
            reply(handler, 200, b"", {"ETag": f'"{etag_of(body)}"'})
        elif path not in self.objects:
            error(handler, 404, "NoSuchKey")
        else:
            self._get(handler, path, self.objects[path])

    def _etag(self, path, body):
        """Hash each version of an object once, not once per range."""
        known, etag = self._etags.get(path, (None, None))
        if known is not body:
            etag = etag_of(body)
            self._etags[path] = body, etag
        return etag

    def _get(self, handler, path, body):
        etag = f'"{self._etag(path, body)}"'
        if handler.headers.get("If-Match", etag) != etag:
            return error(handler, 412, "PreconditionFailed")
        wanted = re.fullmatch(r"bytes=(\d+)-(\d+)", handler.headers.get("Range", ""))
        if not wanted:
            return reply(handler, 200, body, {"ETag": etag})
        first, last = int(wanted[1]), min(int(wanted[2]), len(body) - 1)
        if first > last:
            return error(handler, 416, "InvalidRange")
        headers = {"ETag": etag, "Content-Range": f"bytes {first}-{last}/{len(body)}"}
        return reply(
            handler, 206, memoryview(body)[first : last + 1], headers, self.bytes_per_second
        )


def etag_of(body):
    return hashlib.md5(body).hexdigest()


def reply(handler, status, body=b"", headers=None, bytes_per_second=None):
    handler.send_response(status)
    for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
        handler.send_header(name, value)
    handler.end_headers()
    step = len(body) if bytes_per_second is None else max(1, int(bytes_per_second / 50))
    with contextlib.suppress(OSError):
        for start in range(0, len(body), step or 1):
            handler.wfile.write(body[start : start + step])
            handler.wfile.flush()
            if bytes_per_second is not None:
                time.sleep(step / bytes_per_second)
        handler.wfile.flush()


def send_start_of_range(handler, body, count):
    """Announce the requested range of an object, but send only ``count`` bytes of it."""
    first, last = map(int, re.findall(r"\d+", handler.headers["Range"]))
    headers = {"Content-Range": f"bytes {first}-{last}/*", "Content-Length": str(last + 1 - first)}
    reply(handler, 206, body[first : first + count], headers)


def error(handler, status, code, headers=None):
    if handler.command == "PUT":
        handler.rfile.read(int(handler.headers["Content-Length"]))
    reply(
        handler,
        status,
        f"<?xml version='1.0'?><Error><Code>{code}</Code></Error>".encode(),
        headers,
    )


def reset(handler):
    """Break the connection with RST instead of a clean end."""
    handler.wfile.flush()
    handler.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    handler.close_connection = True
    handler.rfile.close()
    handler.connection.close()
