"""Select the forward proxy for a URL from ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY``.

The reducer and the S3 transport share this rule. It makes no DNS queries, because a host behind a
proxy often cannot resolve external names.
"""

import base64
import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

from gradsharding_reducer.network.addresses import is_loopback, parse_ip

_DEFAULT_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP forward proxy, and the environment variable that selected it."""

    host: str
    port: int
    variable: str
    authorization: str | None = field(default=None, repr=False)

    @property
    def origin(self) -> str:
        """The proxy's URL without credentials, for messages."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"http://{host}:{self.port}"

    @property
    def headers(self) -> dict[str, str]:
        """Headers for the proxy only: send them with CONNECT or a plain HTTP request."""
        return {} if self.authorization is None else {"Proxy-Authorization": self.authorization}


def proxy_for(url: str, environment: Mapping[str, str]) -> Proxy | None:
    """Select the proxy for a request.

    As in curl, a lowercase variable takes precedence over its uppercase form. Loopback addresses
    are never proxied.

    Args:
        url: The http or https URL of the request.
        environment: Environment variables, such as ``os.environ``.

    Returns:
        The proxy, or None for a direct connection.

    Raises:
        ValueError: The selected variable holds an unusable proxy URL. The message names the
            variable and does not quote its value, which may contain a password.
    """
    target = urlsplit(url)
    if target.scheme not in _DEFAULT_PORTS:
        return None
    variable, value = _lookup(f"{target.scheme}_proxy", environment)
    host = (target.hostname or "").rstrip(".")
    if not value or is_loopback(host):
        return None
    port = target.port or _DEFAULT_PORTS[target.scheme]
    exclusions = _lookup("no_proxy", environment)[1].lower().replace(",", " ").split()
    if any(_matches(entry, host, port) for entry in exclusions):
        return None
    return _parse(variable, value)


def _lookup(name: str, environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the spelling of a variable that applies, and its value."""
    if name not in environment or environment[name] == environment.get(name.upper()):
        name = name.upper()
    return name, environment.get(name, "").strip()


def _matches(entry: str, host: str, port: int) -> bool:
    """Match a NO_PROXY entry: ``*``, a domain, an address or a CIDR block, with optional port."""
    name, _, entry_port = entry.rpartition(":")
    if not entry_port.isdecimal() or not name or (":" in name and not name.endswith("]")):
        name = entry  # no port, or an IPv6 address without brackets
    elif int(entry_port) != port:
        return False
    if name == "*":
        return True
    address = parse_ip(host)
    if address is None:
        return f".{host}".endswith("." + name.removeprefix("*.").strip("."))
    try:
        return address in ipaddress.ip_network(name.strip("[]"), strict=False)
    except ValueError:
        return False


def _parse(variable: str, value: str) -> Proxy:
    invalid = ValueError(
        f"Invalid proxy URL in {variable}: expected http://[USER:PASSWORD@]HOST[:PORT], "
        "with special characters in USER and PASSWORD percent-encoded"
    )
    try:
        parts = urlsplit(value if "://" in value else f"http://{value}")
        host = (parts.hostname or "").encode("idna").decode()
        port = parts.port
    except ValueError:
        raise invalid from None
    if parts.scheme != "http":
        raise ValueError(
            f"Unsupported proxy URL in {variable}: it must start with http://, also for an https "
            "store. SOCKS proxies and TLS connections to the proxy are not supported"
        )
    # An unescaped "/", "?" or "#" in a password makes the credentials parse as host and port.
    has_remainder = parts.path.strip("/") or "?" in value or "#" in value
    if not host or not host.isprintable() or " " in host or port == 0 or has_remainder:
        raise invalid
    authorization = None
    if parts.username or parts.password:
        pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        authorization = "Basic " + base64.b64encode(pair).decode()
    return Proxy(host, port or _DEFAULT_PORTS["http"], variable, authorization)
