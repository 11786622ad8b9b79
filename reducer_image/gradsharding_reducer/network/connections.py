"""HTTP connections to a store, either direct or through a forward proxy.

A direct connection reaches only validated addresses. A proxy receives absolute URLs for http, and
opens a CONNECT tunnel for https.
"""

from __future__ import annotations

import http.client
from contextlib import closing
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING

from gradsharding_reducer.invocation.failures import ReducerFailure
from gradsharding_reducer.network.addresses import (
    connect_first,
    is_listed,
    is_loopback,
    is_restricted,
    parse_ip,
    resolve_host,
)
from gradsharding_reducer.network.early_responses import EarlyResponseConnection
from gradsharding_reducer.network.watchdog import watch_socket

if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping

    from gradsharding_reducer.network.addresses import Resolve
    from gradsharding_reducer.network.proxies import Proxy


@dataclass(frozen=True, slots=True)
class AddressPolicy:
    """The addresses that the name of an allowed origin may resolve to.

    Attributes:
        resolve: The resolver.
        api_servers: (address, port) pairs of the Kubernetes API server.
    """

    resolve: Resolve = resolve_host
    api_servers: tuple[tuple[str, int], ...] = ()

    @staticmethod
    def from_environment(environment: Mapping[str, str]) -> AddressPolicy:
        """Create the policy from the variables that Kubernetes sets in every pod, if present."""
        host = environment.get("KUBERNETES_SERVICE_HOST", "")
        port = environment.get("KUBERNETES_SERVICE_PORT", "443")
        return AddressPolicy(api_servers=((host, int(port)),) if host and port.isdecimal() else ())

    def addresses(self, host: str, port: int) -> list[str]:
        """Resolve a host and validate all of its addresses. Raises ReducerFailure.

        An origin that is an IP address, or ``localhost`` on loopback, is what its administrator
        configured, and is accepted.
        """
        if parse_ip(host) is not None:
            return [host]
        addresses = list(self.resolve(host))
        for address in addresses:
            if is_loopback(host) and is_loopback(address):
                continue
            if is_restricted(address) or is_listed(address, port, self.api_servers):
                raise ReducerFailure(
                    f"the store {host}:{port} resolves to {address}, but loopback, link-local, "
                    "multicast, unspecified and Kubernetes API server addresses are not allowed: "
                    "fix the name's DNS record, or use another endpoint"
                )
        return addresses


class CheckedConnection(EarlyResponseConnection):
    """With ``policy``, validates the host's addresses on every connect. With ``tls``, its name."""

    def __init__(
        self,
        host: str,
        port: int,
        timeout: float,
        policy: AddressPolicy | None,
        tls: ssl.SSLContext | None,
    ) -> None:
        super().__init__(host, port, timeout=timeout)
        self.connect_by = inf
        """Limits the time for trying a host's further addresses, of which AWS S3 has many."""
        self._policy = policy
        self._tls = tls

    def connect(self) -> None:
        """Connect to a validated address. Raises ReducerFailure for a forbidden one."""
        addresses = [self.host]
        if self._policy is not None:
            addresses = self._policy.addresses(self.host, self.port)
        self.sock = connect_first(addresses, self.port, self.timeout, self.connect_by)
        watch_socket(self.sock)
        if self._tls is not None:
            try:
                self.sock = self._tls.wrap_socket(self.sock, server_hostname=self.host)
            except BaseException:
                self.close()
                raise


class TunnelRejectedError(OSError):
    """The proxy responded to CONNECT with an error status."""

    def __init__(self, status: int) -> None:
        super().__init__(None, f"the proxy responded to CONNECT with {status}")
        self.status = status


class ForwardingConnection(EarlyResponseConnection):
    """Sends one plain HTTP request through a proxy.

    The connection is not reused: tinyproxy, for one, closes it after each response without
    announcing that, which would cost every later request a retry.
    """

    def __init__(self, proxy: Proxy, netloc: str, timeout: float) -> None:
        """``netloc`` is the store's host and port as signed: a proxy derives ``Host`` from it."""
        super().__init__(proxy.host, proxy.port, timeout=timeout)
        self._proxy = proxy
        self._netloc = netloc

    def putrequest(
        self, method: str, url: str, skip_host: bool = False, skip_accept_encoding: bool = False
    ) -> None:
        super().putrequest(method, f"http://{self._netloc}{url}", skip_host, skip_accept_encoding)
        for name, value in self._proxy.headers.items():
            self.putheader(name, value)

    def getresponse(self) -> http.client.HTTPResponse:
        response = super().getresponse()
        response.will_close = True
        return response


class TunnelConnection(EarlyResponseConnection):
    """Speaks TLS to the store through a CONNECT tunnel.

    ``set_tunnel`` is not used because it reports the proxy's status only inside an error message.
    """

    def __init__(
        self, proxy: Proxy, host: str, port: int, timeout: float, context: ssl.SSLContext
    ) -> None:
        super().__init__(proxy.host, proxy.port, timeout=timeout)
        self._proxy = proxy
        self._store = host, port
        self._tls = context

    def connect(self) -> None:
        """Open the tunnel and verify the store's certificate. Raises TunnelRejectedError."""
        super().connect()
        watch_socket(self.sock)
        host, port = self._store
        authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        headers = {"Host": authority, **self._proxy.headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        try:
            self.sock.sendall(f"CONNECT {authority} HTTP/1.1\r\n{lines}\r\n".encode())
            with closing(http.client.HTTPResponse(self.sock, method="CONNECT")) as response:
                response.begin()
            if response.status // 100 != 2:
                raise TunnelRejectedError(response.status)
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=host)
        except BaseException:
            self.close()  # or the caller would look for the store's response on this socket
            raise
