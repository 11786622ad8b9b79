"""Run tinyproxy in front of loopback servers.

The product never proxies loopback, so tests address their server as ``store.test``, a reserved name
that only this proxy can reach. tinyproxy passes every request to a relay (its ``Upstream``), and the
relay connects only to the local ports that the test has routed::

    with forward_proxy(credentials=("alice", "secret")) as proxy:
        endpoint = proxy.route("http://127.0.0.1:9000")  # http://store.test:9000
        run(endpoint, env=proxy.environment)
        assert ("PUT", f"{endpoint}/bucket/key") in proxy.requests

For https, ``route`` a server that uses ``server_context()``, or pass ``tls=True`` to put TLS in
front of a plain server. Clients trust ``CERTIFICATE``.
"""

import select
import shutil
import socket
import socketserver
import ssl
import subprocess
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from support.ports import reserve_ports
from support.servers import ClosesConnections

HOST = "store.test"
CERTIFICATE = Path(__file__).with_suffix(".pem")
"""A self-signed certificate for ``HOST`` and 127.0.0.1, with its key."""


def server_context():
    """Return a TLS context for a server named ``HOST``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE)
    return context


class ForwardProxy:
    """A running tinyproxy.

    Attributes:
        origin: The proxy's URL without credentials.
        url: The proxy's URL with credentials.
        environment: ``HTTP_PROXY`` and ``HTTPS_PROXY`` set to ``url``.
        requests: ``(method, target)`` of each request that tinyproxy forwarded. The target is the
            URL without its query, or ``host:port`` for CONNECT.
    """

    def __init__(self, address, port, credentials):
        self.address = address
        self.origin = f"http://{address}:{port}"
        user_info = ":".join(quote(part, safe="") for part in credentials or ())
        self.url = f"http://{user_info}@{address}:{port}" if credentials else self.origin
        self.environment = {"HTTP_PROXY": self.url, "HTTPS_PROXY": self.url}
        self.requests = []
        self.routes = {}

    def route(self, origin, tls=False):
        """Return the origin under which a server on this proxy's address is reachable through it."""
        parts = urlsplit(origin)
        assert parts.hostname in (self.address, "localhost"), origin
        self.routes[f"{HOST}:{parts.port}", tls or parts.scheme == "https"] = parts.port, tls
        return f"{'https' if tls else parts.scheme}://{HOST}:{parts.port}"


@contextmanager
def forward_proxy(credentials=None, address="127.0.0.1"):
    """Start tinyproxy and yield a ForwardProxy, or skip the test if it is not installed.

    Args:
        credentials: ``(user, password)`` to require. tinyproxy's configuration accepts only
            letters, digits, ``-``, ``.`` and ``_`` in them.
        address: This machine's address for the proxy and its servers. Pods cannot reach loopback.
    """
    program = shutil.which("tinyproxy")
    if program is None:
        pytest.skip("tinyproxy is not installed (Debian package tinyproxy-bin)")
    (port,) = reserve_ports(1)
    proxy = ForwardProxy(address, port, credentials)
    with _Relay(proxy) as relay, tempfile.TemporaryDirectory() as directory:
        lines = [
            f"Port {port}",
            f"Listen {address}",
            "Timeout 120",
            "MaxClients 256",
            "LogLevel Error",
            f"Upstream http 127.0.0.1:{relay.server_address[1]}",
            *([f"BasicAuth {' '.join(credentials)}"] if credentials else []),
        ]
        configuration, log = Path(directory, "tinyproxy.conf"), Path(directory, "log")
        configuration.write_text("\n".join(lines) + "\n")
        with log.open("w") as output:
            process = subprocess.Popen(
                [program, "-d", "-c", configuration], stdout=output, stderr=output
            )
        threading.Thread(target=relay.serve_forever, args=(0.02,), daemon=True).start()
        try:
            _wait_until_listening(process, address, port, log)
            yield proxy
        finally:
            process.kill()
            process.wait()
            relay.shutdown()


def _wait_until_listening(process, address, port, log):
    deadline = time.monotonic() + 60
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(OSError), socket.create_connection((address, port)):
            return
        time.sleep(0.01)
    raise RuntimeError(f"tinyproxy did not start: {log.read_text()}")


class _Relay(ClosesConnections, socketserver.ThreadingTCPServer):
    def __init__(self, proxy):
        super().__init__(("127.0.0.1", 0), _RelayHandler)
        self.proxy = proxy


class _RelayHandler(socketserver.StreamRequestHandler):
    rbufsize = 0  # the bytes after the header stay in the socket

    def handle(self):
        with suppress(OSError):
            if line := self.rfile.readline():
                self._relay(*line.decode("latin-1").split())

    def _relay(self, method, target, version):
        proxy, client, is_tunnel = self.server.proxy, self.connection, method == "CONNECT"
        proxy.requests.append((method, target.partition("?")[0]))
        head = b""
        while not head.endswith(b"\r\n\r\n") and (line := self.rfile.readline()):
            head += line
        authority, _, path = target.removeprefix("http://").partition("/")
        try:
            port, tls = proxy.routes[authority, is_tunnel]
            server = socket.create_connection((proxy.address, port))
        except KeyError, OSError:
            client.sendall(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")
            return
        with server:
            if is_tunnel:
                client.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            else:
                server.sendall(f"{method} /{path} {version}\r\n".encode("latin-1") + head)
            with server_context().wrap_socket(client, server_side=True) if tls else client as peer:
                _copy(peer, server)


def _copy(first, second):
    """Copy in both directions until either side closes."""
    other = {first: second, second: first}
    while True:
        for source in select.select(list(other), [], [])[0]:
            # One read takes a whole TLS record, so none is left where select cannot see it.
            if not (data := source.recv(1 << 18)):
                return
            other[source].sendall(data)
