"""Resolve, validate and connect to a store's IP addresses.

The operator and the reducer share these functions. Both resolve a name once per connection and
connect to the validated result, so a DNS server cannot substitute another address (DNS rebinding).
"""

import ipaddress
import socket
import time
from collections.abc import Callable, Iterable
from math import inf

Resolve = Callable[[str], Iterable[str]]
"""Returns a host's IP addresses in order of preference, or none for an unknown name."""


def resolve_host(host: str) -> list[str]:
    """Resolve a host, keeping the system's order. An unknown or invalid name has no addresses."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # UnicodeError: a label is longer than 63 characters
        return []
    return list(dict.fromkeys(str(info[4][0]) for info in found))


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, unwrapping an IPv4-mapped one. Returns None for a name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_loopback(host: str) -> bool:
    """Check, without a DNS query, whether a name or address denotes this machine."""
    address = parse_ip(host)
    if address is None:
        return host == "localhost" or host.endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def is_restricted(address: str) -> bool:
    """Check for a loopback, link-local, multicast, unspecified or malformed address."""
    ip = parse_ip(address)
    return ip is None or ip.is_loopback or ip.is_link_local or ip.is_unspecified or ip.is_multicast


def is_listed(address: str, port: int, servers: Iterable[tuple[str, int]]) -> bool:
    """Check whether (address, port) is one of ``servers``, however the addresses are spelled."""
    return (parse_ip(address), port) in [(parse_ip(host), number) for host, number in servers]


def connect_first(
    addresses: Iterable[str], port: int, timeout: float | None, until: float = inf
) -> socket.socket:
    """Connect to the first IP address that accepts, waiting up to ``timeout`` seconds for each.

    A further address gets only the time that is left before ``until``, in ``time.monotonic`` seconds.

    Raises:
        socket.gaierror: There are no addresses.
        OSError: No address accepted the connection. This is the last one's error.
    """
    failure: OSError = socket.gaierror(socket.EAI_NONAME, "the host name does not resolve")
    for address in addresses:
        try:
            connection = socket.create_connection((address, port), timeout)
        except OSError as error:
            failure = error
        else:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connection
        left = until - time.monotonic()
        if left <= 0 and isinstance(failure, TimeoutError):
            break
        if timeout is not None and left > 0:
            timeout = min(timeout, left)
    raise failure
