"""Restrict the origins that a reducer connects to and the certificates that it trusts.

Both come from the function's configuration, never from a task.
"""

import http.client
import ssl
import threading
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import urlsplit

from gradsharding_reducer.invocation.failures import ReducerFailure, Refused
from gradsharding_reducer.kernels import records
from gradsharding_reducer.network import store_folders
from gradsharding_reducer.network.certificates import trust_ca
from gradsharding_reducer.network.connections import (
    AddressPolicy,
    CheckedConnection,
    ForwardingConnection,
    TunnelConnection,
)
from gradsharding_reducer.network.proxies import Proxy, proxy_for
from gradsharding_reducer.task import Outcome, Refusal, UrlKind

ORIGINS_VARIABLE = "GRADSHARDING_ALLOWED_ORIGINS"
"""Space-separated store origins as ``scheme://host:port``; default ports may be omitted.

If the variable is unset, no store is allowed.
"""

CA_VARIABLE = "GRADSHARDING_CA_FILE"
"""A PEM file with certificates to trust in addition to the system's."""

CA_PEM_VARIABLE = "GRADSHARDING_CA_PEM"
"""The same certificates as text, for platforms that cannot mount files into a function."""

_PORTS = {"http": 80, "https": 443}


class Address(NamedTuple):
    """A parsed URL. ``netloc`` is kept verbatim because it is the signed Host header."""

    scheme: str
    host: str
    port: int
    netloc: str
    target: str

    @property
    def origin(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}"


def parse_address(url: str) -> Address:
    """Parse a URL. Raises ValueError without quoting the URL, which may contain a signature."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ValueError("is not a valid URL") from None
    if parts.scheme not in _PORTS or not parts.hostname or "@" in parts.netloc:
        raise ValueError("is not an http or https URL of the form scheme://host:port")
    target = parts.path or "/"
    if parts.query:
        target += f"?{parts.query}"
    if not (url.isascii() and url.isprintable()) or " " in url:
        raise ValueError("contains characters that are invalid in a URL")
    return Address(parts.scheme, parts.hostname, port or _PORTS[parts.scheme], parts.netloc, target)


class AllowedOrigins:
    """An allowlist of store origins, and a factory for connections to them.

    TLS is initialized once per process, by ``prepare`` or by the first https connection.

    Args:
        origins: The allowed origins, each as ``scheme://host:port``.
        ca_file: Path of a PEM file with additional trusted certificates.
        ca_pem: Additional trusted certificates as PEM text.
        proxies: Environment variables that select forward proxies. None connects directly.
        policy: Validates the addresses of every direct connection. None accepts any address.
        folders: The folders that stand for origins, in a trial.

    Raises:
        ReducerFailure: An origin or its proxy URL is invalid.
    """

    def __init__(
        self,
        origins: tuple[str, ...],
        ca_file: str | None = None,
        ca_pem: str | None = None,
        proxies: Mapping[str, str] | None = None,
        policy: AddressPolicy | None = None,
        folders: Mapping[str, str] = {},
    ) -> None:
        try:
            self._origins = frozenset(parse_address(origin).origin for origin in origins)
        except ValueError as error:
            raise ReducerFailure(f"{ORIGINS_VARIABLE}: one of the origins {error}") from None
        try:
            self._proxies = {origin: proxy_for(origin, proxies or {}) for origin in self._origins}
        except ValueError as error:
            raise ReducerFailure(str(error)) from None
        self.folders = {origin: folders[origin] for origin in self._origins & folders.keys()}
        self._ca_file = ca_file
        self._ca_pem = ca_pem
        self._policy = policy
        self._lock = threading.Lock()
        self.reached: set[str] = set()
        """The origins that have responded. A bad certificate there is an outage, not a wrong CA."""

    @staticmethod
    def from_environment(
        environment: Mapping[str, str], *, use_proxies: bool = False
    ) -> AllowedOrigins:
        """Create the allowlist from the function's environment.

        Args:
            environment: Environment variables, such as ``os.environ``.
            use_proxies: Connect like the user's own process: honor the proxy variables, accept any
                address, and use a trial's folder. Off by default because a cluster may inject the
                variables into every pod, although its store is reached directly.

        Returns:
            The configured allowlist, which is empty if no origin is configured.

        Raises:
            ReducerFailure: An origin or its proxy URL is invalid.
        """
        origins = tuple(environment.get(ORIGINS_VARIABLE, "").split())
        return AllowedOrigins(
            origins,
            environment.get(CA_VARIABLE) or None,
            environment.get(CA_PEM_VARIABLE) or None,
            environment if use_proxies else None,
            None if use_proxies else AddressPolicy.from_environment(environment),
            store_folders.inherited(environment) if use_proxies else {},
        )

    @property
    def has_ca(self) -> bool:
        """Whether certificates are configured in addition to the system's."""
        return bool(self._ca_file or self._ca_pem)

    def prepare(self) -> None:
        """Load the certificates ahead of the first request, if any origin uses https.

        Raises:
            ReducerFailure: The certificates cannot be read.
        """
        if any(origin.startswith("https:") for origin in self._origins):
            self._tls_context()

    def address(self, url: str, kind: UrlKind, source: int | None = None) -> Address:
        """Parse a task's URL and check its origin against the allowlist.

        Args:
            url: The presigned URL.
            kind: The URL's purpose, for error reports.
            source: The index of the source that the URL belongs to, if any.

        Returns:
            The parsed URL.

        Raises:
            Refused: The origin is not allowed (outcome Denied, code ``OriginNotAllowed``).
            ReducerFailure: The URL is invalid.
        """
        try:
            address = parse_address(url)
        except ValueError as error:
            raise ReducerFailure(f"the task's {kind} URL {error}") from None
        if address.origin not in self._origins:
            raise Refused(Outcome.DENIED, Refusal(kind, source, None, "OriginNotAllowed"))
        return address

    def proxy(self, address: Address) -> Proxy | None:
        """Return the forward proxy for an allowed address, or None for a direct connection."""
        return self._proxies[address.origin]

    def connect(self, address: Address, timeout: float) -> http.client.HTTPConnection:
        """Create an unopened connection to an allowed address. ``timeout`` is in seconds."""
        proxy = self.proxy(address)
        if proxy is None:
            tls = self._tls_context() if address.scheme == "https" else None
            return CheckedConnection(address.host, address.port, timeout, self._policy, tls)
        if address.scheme == "http":
            return ForwardingConnection(proxy, address.netloc, timeout)
        return TunnelConnection(proxy, address.host, address.port, timeout, self._tls_context())

    def _tls_context(self) -> ssl.SSLContext:
        with self._lock:  # prefetch threads call this concurrently, and a context takes megabytes
            return _load_tls_context(self._ca_file, self._ca_pem)


@lru_cache(maxsize=1)
def _load_tls_context(ca_file: str | None, ca_pem: str | None) -> ssl.SSLContext:
    """Build the TLS context. It is cached: parsing takes as long as reading 30 MB over TLS."""
    context = ssl.create_default_context()
    records.enable(context)
    if ca_file or ca_pem:
        # ssl rejects non-ASCII text, which can occur only in a PEM file's comments.
        pem = ca_pem and ca_pem.encode("ascii", "ignore").decode()
        try:
            trust_ca(context, file=ca_file, pem=pem)
        except OSError as error:  # includes SSLError
            reason = error.strerror or type(error).__name__
            variable = CA_VARIABLE if ca_file else CA_PEM_VARIABLE
            raise ReducerFailure(f"{variable}: cannot read the certificates: {reason}") from None
    return context
