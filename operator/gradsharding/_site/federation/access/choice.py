"""Choose a site's access from the arguments of ``Federation``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._shared.documents.invitation import Invitation, read_urls
from gradsharding._shared.documents.urls import UrlSet
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.access.invited import InvitedAccess
from gradsharding._site.federation.access.origins import validate_origins
from gradsharding._site.federation.access.url_file import UrlFileAccess
from gradsharding.errors import ResourceError, UpdateError

if TYPE_CHECKING:
    import os
    from collections.abc import Iterable

    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding._site.transport.connection.access import Access


def open_credentials(
    store: Access | None, pointer_key: str | None, client: str | None, last_wait: LastWait
) -> SeriesAccess:
    """Access a series through a bucket. Raises TypeError and UpdateError."""
    if store is None or pointer_key is None:
        raise TypeError("a Federation without urls needs store, pointer and client")
    if not client or client.startswith("/") or client.endswith("/"):
        raise UpdateError(
            f"invalid client name {client!r:.80}: it must not be empty, or start or end with /"
        )
    return SeriesAccess(store, pointer_key, client, last_wait)


def open_urls(
    urls: UrlSet | Invitation | str | os.PathLike[str],
    state_dir: Path | None,
    last_wait: LastWait,
    *,
    roster: str | None,
    allow_origins: Iterable[str],
) -> SeriesAccess:
    """Access a series with an invitation or a URL file. Raises ResourceError."""
    allowed = validate_origins(allow_origins)
    file = None
    if not isinstance(urls, UrlSet | Invitation):
        file = Path(urls).absolute()
        urls = read_urls(urls)
    if isinstance(urls, Invitation):
        return InvitedAccess(urls, file, state_dir, last_wait, roster, allowed)
    access = UrlFileAccess(urls, file, state_dir, last_wait)
    if roster is not None:
        raise ResourceError(
            "a URL file does not cover the messages of secure aggregation: use an "
            "invitation from gradsharding invite, or the bucket's credentials"
        )
    return access
