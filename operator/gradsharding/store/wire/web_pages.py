"""Remember which origins are stores, to tell a proxy's web page from a wrong endpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.network import retry_rules

if TYPE_CHECKING:
    from gradsharding.store.wire.response import Response


class KnownStores:
    """The origins that have responded like a store. Thread-safe.

    A web page from such an origin is a passing fault on the way. From any other origin it usually
    means a wrong endpoint, which waiting does not fix.
    """

    def __init__(self) -> None:
        self._origins: set[str] = set()

    def __contains__(self, origin: str) -> bool:
        return origin in self._origins

    def observe(self, response: Response) -> None:
        """Record the origin of a response that came from a store."""
        is_from_store = response.status < 300 or bool(response.code)
        if is_from_store and not retry_rules.is_web_page(response):
            self._origins.add(response.origin)

    def is_intercepted(self, response: Response, method: str = "GET") -> bool:
        """Check whether something else has responded for the store, so a retry may succeed."""
        return retry_rules.is_intercepted(response, method, is_known_store=response.origin in self)
