"""Decide which servers an access document may send a site's requests to.

The coordinator writes the document, and could otherwise reach any host in the site's network through
it. Only the invitation that was delivered, and the site's own options, say where the store is. A
host's first label is therefore never taken for a bucket on the word of a document, which could call
``store.example.org`` a bucket, and ``intranet.example.org`` another one.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple
from urllib.parse import urlsplit

from gradsharding._shared.documents.invitation import ANY_BUCKET, Invitation
from gradsharding._shared.store.endpoint import is_aws, origin_of, parse_endpoint
from gradsharding.errors import ResourceError, StoreRefused
from gradsharding.formats.header import listed

ORIGIN_REFUSED = "OriginRefused"

_DEFAULT_PORTS = {"http": 80, "https": 443}


class _Origin(NamedTuple):
    scheme: str
    host: str
    port: int

    def includes(self, other: _Origin) -> bool:
        if (self.scheme, self.port) != (other.scheme, other.port):
            return False
        if not self.host.startswith(ANY_BUCKET):
            return self.host == other.host
        endpoint = self.host.removeprefix(ANY_BUCKET)
        return other.host == endpoint or other.host.endswith(f".{endpoint}")


def _parse(url: str) -> _Origin:
    parts = urlsplit(url)
    host = parts.hostname or ""
    if is_aws(url):  # one name for all buckets and regions of a partition
        host = "s3.amazonaws." + host.rpartition(".amazonaws.")[2]
    return _Origin(parts.scheme, host, parts.port or _DEFAULT_PORTS[parts.scheme])


def delivered_origin(invitation: Invitation) -> str:
    """Return the origin that an invitation had when the site received it."""
    return invitation.origin or origin_of(invitation.url)


def validate_origins(origins: Iterable[str]) -> tuple[str, ...]:
    """Normalize the origins that a user allows. Raises TypeError and ResourceError."""
    if isinstance(origins, str):
        raise TypeError("allow_origins takes a list of origins, not one string")
    valid = []
    for position, origin in enumerate(origins, start=1):
        try:
            valid.append(parse_endpoint(origin))
        except StoreRefused:
            # It is not quoted, because it may be a presigned URL.
            raise ResourceError(
                f"allowed origin {position} (--allow-origin, or allow_origins=) is invalid: write "
                "it as https://HOST or https://HOST:PORT, without a path"
            ) from None
    return tuple(valid)


class OriginPolicy:
    """The origins that one site accepts.

    Args:
        delivered: The origin of the delivered invitation.
        allowed: Further origins that the user accepts.
        warn: Receives one message for each other origin that the site follows.

    Attributes:
        delivered: The origin of the invitation that was delivered last.
    """

    def __init__(self, delivered: str, allowed: Iterable[str], warn: Callable[[str], None]) -> None:
        self.delivered = delivered
        self._allowed = tuple(allowed)
        self._warn = warn
        self._warned: set[str] = set()

    def check(self, urls: Iterable[str], *, is_pinned: bool) -> None:
        """Call this before any request to the URLs. Raises StoreRefused (``OriginRefused``)."""
        accepted = [_parse(origin) for origin in (self.delivered, *self._allowed)]
        others = [
            origin
            for origin in sorted(set(map(origin_of, urls)))
            if not any(known.includes(_parse(origin)) for known in accepted)
        ]
        if others and is_pinned:
            raise self._refusal(others, "a site with a pinned roster connects to no other origin")
        unencrypted = [origin for origin in others if origin.startswith("http://")]
        if unencrypted and self.delivered.startswith("https://"):
            raise self._refusal(unencrypted, "a site does not move from HTTPS to HTTP")
        if new := [origin for origin in others if origin not in self._warned]:
            self._warned.update(new)
            self._warn(
                f"the coordinator sends this site to {listed(new)}, although its invitation was "
                f"for {self.delivered}: check that the store has moved. --allow-origin, or "
                "allow_origins=, accepts an origin without this warning"
            )

    def _refusal(self, origins: list[str], rule: str) -> StoreRefused:
        return StoreRefused(
            f"The coordinator sends this site to {listed(origins)}, but its invitation was for "
            f"{self.delivered}, and {rule}. If that is the series' store, accept it with "
            "--allow-origin, or allow_origins=, or ask the coordinator for a new invitation.",
            ORIGIN_REFUSED,
        )
