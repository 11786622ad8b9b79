"""Close a site that was left open, when its thread joins the same series under the same name again.

That happens when a notebook cell without ``with`` runs twice. The earlier site would keep its
threads, and the lock of the state folder. Another thread's site may still be training, so it is
left alone, and the lock rejects the newcomer.
"""

from __future__ import annotations

import threading
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from gradsharding.errors import GradsShardingError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._site.training.exchange import Exchange


class _Site(Protocol):
    is_secure: bool

    def close(self) -> None: ...


class OpenSite:
    """A site's entry among the open ones. Creating it closes the earlier site at the same ``place``."""

    def __init__(self, place: Sequence[str], site: _Site, exchange: Exchange | None) -> None:
        self._key = (threading.get_ident(), *place)
        self._exchange = exchange
        # The program may drop a site to free its model. Only a secure one has a round to undo.
        self._site = (lambda: site) if site.is_secure else weakref.ref(site)
        if (earlier := _open_sites.pop(self._key, None)) is not None:
            earlier.close()
        _open_sites[self._key] = self

    def close(self) -> None:
        """Close the site, or what is left of it."""
        if (site := self._site()) is not None:
            with suppress(GradsShardingError):  # the new site meets a lasting problem itself
                site.close()
        elif self._exchange is not None:
            self._exchange.close()

    def remove(self) -> None:
        """Record that the site has ended."""
        _open_sites.pop(self._key, None)


_open_sites: dict[tuple[object, ...], OpenSite] = {}
