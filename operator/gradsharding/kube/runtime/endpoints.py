"""Restrict store endpoints, so that creating a round does not grant the operator's network access.

Loopback, link-local and API server addresses are rejected regardless of the allowlist, including
host names that resolve to them. ``check_endpoint`` validates a spec in each reconciliation, and
``checked_addresses`` selects the addresses of each connection, which prevents DNS rebinding.
"""

import re
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from urllib.parse import urlsplit

from gradsharding._shared.store.endpoint import aws_endpoint, bucket_origin, is_aws
from gradsharding.errors import StoreError
from gradsharding_reducer.network.addresses import (
    Resolve,
    is_listed,
    is_loopback,
    is_restricted,
    parse_ip,
)

_USE_INSTEAD = {
    "endpoint": "use the store's Service, such as http://minio.storage.svc:9000",
    "publicEndpoint": "use the store's URL from outside the cluster",
}

ASK = "ask the operator's administrator to add it to GRADSHARDING_ALLOWED_ENDPOINTS"

_SERVICE = re.compile(
    r"(?P<qualified>.+\..+)\.svc(?:\..+)?|(?P<short>[^.]+\.[^.]+)(?:\.cluster\.local)?"
)
"""NAME.NAMESPACE, followed by ``.svc`` and any cluster domain, or with ``.svc`` left out."""

_SUFFIXES = (".svc", ".svc.cluster.local")


class EndpointRefused(StoreError):
    """The operator does not allow a round's store endpoint. Any store request can raise it."""


def check_endpoint(
    field: str,
    endpoint: str | None,
    region: str,
    allowed: Collection[str],
    api_servers: Collection[tuple[str, int]],
    resolve: Resolve,
    bucket: str | None = None,
) -> None:
    """Validate a store endpoint, or the virtual host of ``bucket`` there. Raises EndpointRefused.

    ``field`` is its name under ``spec.store``. An ``endpoint`` of None means AWS S3 in ``region``.
    ``api_servers`` holds (address, port) pairs.
    """
    origin = endpoint or aws_endpoint(region)
    host, port = host_and_port(origin if bucket is None else bucket_origin(origin, bucket))
    is_address = parse_ip(host) is not None
    is_permitted = is_allowed(host, port, allowed)
    # Advice to extend the allowlist would mislead here. An allowed name is judged by its
    # addresses, because a cluster's DNS may map minio.localhost to a Service.
    if is_loopback(host) and (is_address or host == "localhost" or not is_permitted):
        raise EndpointRefused(
            f"spec.store.{field} {host}:{port} is a loopback address, which in a pod reaches "
            f"neither your machine nor a port-forward: {_USE_INSTEAD[field]}"
        )
    if is_address:
        checked_addresses(field, api_servers, lambda address: [address], host, port)
    if not is_permitted:
        if bucket is None:
            fix = advise(field, origin, region, allowed)
        elif is_aws(origin):
            # Path would fail on Lambda, whose function may access only the bucket's own host.
            fix = "remove spec.store.addressingStyle, which AWS S3 does not need"
        else:
            fix = f"set spec.store.addressingStyle to Path, or {ASK}"
        raise EndpointRefused(
            f"spec.store.{field} {host}:{port} is not an allowed endpoint "
            f"({', '.join(allowed)}): {fix}"
        )
    checked_addresses(field, api_servers, resolve, host, port)


def checked_addresses(
    field: str, api_servers: Collection[tuple[str, int]], resolve: Resolve, host: str, port: int
) -> list[str]:
    """Resolve a host once and return its addresses. Raises EndpointRefused if any is forbidden.

    An unknown name has no addresses; connecting reports that.
    """
    addresses = list(resolve(host))
    for address in addresses:
        if is_restricted(address):
            raise EndpointRefused(
                f"spec.store.{field} {host} resolves to {parse_ip(address)}: loopback, link-local, "
                f"multicast and unspecified addresses are not allowed; {_USE_INSTEAD[field]}"
            )
        # Copied in one step, because the event loop updates the set while threads connect.
        if is_listed(address, port, tuple(api_servers)):
            raise EndpointRefused(
                f"spec.store.{field} {host}:{port} is the Kubernetes API server: "
                f"{_USE_INSTEAD[field]}"
            )
    return addresses


def host_and_port(endpoint: str) -> tuple[str, int]:
    """Return an endpoint's lowercase host, and its port or the scheme's default."""
    parts = urlsplit(endpoint)
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)


def is_allowed(host: str, port: int, allowed: Collection[str]) -> bool:
    """Match a host against globs of ``host`` or ``host:port``."""
    return any(fnmatchcase(host, glob) or fnmatchcase(f"{host}:{port}", glob) for glob in allowed)


def advise(field: str, endpoint: str, region: str, allowed: Collection[str]) -> str:
    """Return the fix for an endpoint outside the allowlist. Only allowed endpoints are suggested."""
    host, port = host_and_port(endpoint)
    scheme = urlsplit(endpoint).scheme
    for other in _allowed_ports(host, allowed):
        name = f"[{host}]" if ":" in host else host
        return f"use {scheme}://{name}:{other} if the store listens on that port; otherwise {ASK}"
    if field != "endpoint":  # used from outside the cluster, where Service names do not resolve
        return ASK
    if is_aws(endpoint) and is_allowed(*host_and_port(aws_endpoint(region)), allowed):
        return "for AWS S3, omit spec.store.endpoint and set spec.store.region"
    for name in _service_names(host, allowed):
        ports = [port] if is_allowed(name, port, allowed) else _allowed_ports(name, allowed)
        for other in ports:
            suffix = f":{other}" if other != port or urlsplit(endpoint).port else ""
            return (
                f"if it is a Service in this cluster, use {scheme}://{name}{suffix}; "
                f"otherwise {ASK}"
            )
    return ASK


def _allowed_ports(host: str, allowed: Collection[str]) -> list[int]:
    """Return the ports of the ``host:port`` entries that match a host."""
    entries = (glob.rpartition(":") for glob in allowed)
    return [int(port) for glob, _, port in entries if port.isdecimal() and fnmatchcase(host, glob)]


def _service_names(host: str, allowed: Collection[str]) -> Iterator[str]:
    """Yield the full Service names that a host may stand for. Unknown parts are in capitals."""
    if parse_ip(host) is not None:
        stem = "SERVICE.NAMESPACE"
    elif "." not in host:
        listed = (glob.partition(":")[0] for glob in allowed if not set(glob) & set("*?["))
        yield from (name for name in listed if name.startswith(f"{host}.") and ".svc" in name)
        stem = f"{host}.NAMESPACE"
    elif match := _SERVICE.fullmatch(host):
        stem = match["qualified"] or match["short"]
    else:
        return
    yield from (stem + suffix for suffix in _SUFFIXES)
