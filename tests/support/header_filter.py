"""The manual's proxy, which responds with 403 to requests with certain headers."""

import threading
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from urllib.parse import urlsplit

from support.servers import HttpServer


@contextmanager
def header_filter(upstream, *rejected):
    """Yield the address of a proxy on loopback. It forwards the Host header unchanged."""

    class Handler(BaseHTTPRequestHandler):
        def relay(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if any(name in self.headers for name in rejected):
                self.send_error(403)
                return
            with closing(HTTPConnection(urlsplit(upstream).netloc, timeout=60)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                response = connection.getresponse()
                content = response.read()
            self.send_response_only(response.status)
            for name, value in response.headers.items():
                if name.lower() not in ("transfer-encoding", "connection"):
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = relay  # noqa: N815

        def log_message(self, *_arguments):
            pass

    with HttpServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()
