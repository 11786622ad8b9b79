"""Base classes for the servers of tests, whose threads end when the server is closed."""

import socket
import sys
from contextlib import suppress
from http.server import ThreadingHTTPServer
from socketserver import TCPServer


class ClosesConnections:
    """A mixin for threading servers: ``server_close`` also ends the open connections.

    Clients keep idle connections, and each would otherwise keep a thread waiting for a request.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, *arguments, **options):
        self._open_connections = set()
        super().__init__(*arguments, **options)

    def process_request(self, request, client_address):
        self._open_connections.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request):
        self._open_connections.discard(request)
        super().shutdown_request(request)

    def server_close(self):
        super().server_close()
        for connection in self._open_connections.copy():
            hang_up(connection)


class HttpServer(ClosesConnections, ThreadingHTTPServer):
    """An HTTP server with one thread per connection."""

    def server_bind(self):
        """Bind without the base class's reverse DNS query, which takes 35 s on GitHub's Macs."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = self.server_address[:2]


def hang_up(connection):
    """End a connection, which wakes a thread that is blocked on it."""
    with suppress(OSError):
        # An SSLSocket's own method would discard the TLS state under the thread that uses it.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)
    if sys.platform == "win32":
        # Under Wine only closing wakes a reader, and `close` would wait for the reader's file.
        with suppress(OSError):
            socket.close(connection.detach())
