"""Access a series with a URL file, which the user replaces before its URLs expire."""

from __future__ import annotations

import logging
import time
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._shared.documents.urls import UrlSet
from gradsharding._shared.text import format_seconds
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.access.pin_record import PinRecord
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding.errors import ResourceError

if TYPE_CHECKING:
    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding.api.pointer import Pointer

log = logging.getLogger("gradsharding.client")

_MIN_NOTICE, _MAX_NOTICE = 30 * 60, 24 * 3600
"""Bounds on the seconds between the warning and the expiration."""


class UrlFileAccess(SeriesAccess):
    """The URLs of a series' client, reread whenever their file is replaced.

    Raises:
        ResourceError: The URL file is invalid or is not for a series.
    """

    store: UrlAccess
    _urls: UrlSet
    _is_warned: bool
    _notice: float
    _last_round: int

    def __init__(
        self, urls: UrlSet, file: Path | None, state_dir: Path | None, last_wait: LastWait
    ) -> None:
        if urls.pointer is None:
            raise ResourceError(
                f"the URLs of client {urls.client!r} are for a single round and have no pointer: "
                "issue them from the series file"
            )
        store = UrlAccess(urls, urls.pointer.bucket)
        # The file may have been saved over an invitation.
        store.plain_refusal = PinRecord(file, None, state_dir).refusal
        super().__init__(store, urls.pointer.key, urls.client, last_wait)
        self._file = file
        self._version = file_version(file)
        self._adopt(urls)

    def read_pointer(self, until: float = inf) -> Pointer | None:
        """Reread the file if it has changed, read the pointer, and warn if the URLs run out."""
        self._refresh()
        pointer = super().read_pointer(until)
        self._warn_before_end(pointer)
        return pointer

    def _refresh(self) -> None:
        """Reread the file if it has changed. An unusable file is reported and ignored."""
        version = file_version(self._file)
        if self._file is None or version in (None, self._version):
            return
        self._version = version
        old = self._urls
        tell = self._last_wait.tell
        try:
            new = UrlSet.read(self._file)
        except ResourceError as error:
            tell(f"keeping the previous URLs: {error}")
            return
        if (new.client, new.pointer) != (old.client, old.pointer):
            tell(f"keeping the previous URLs: {self._file} is for another client or series")
            return
        # The new file may start after the round that is running.
        both = replace(new, reads=old.reads + new.reads, updates=old.updates + new.updates)
        self.store = self.store.with_urls(both)
        self._withheld.clear()  # the earlier file may have had no URL for them
        self._adopt(new)
        log.info("read new URLs from %s, up to round %d", self._file, self._last_round)

    def _warn_before_end(self, pointer: Pointer | None) -> None:
        """Warn once per file if its URLs expire soon, or cover no further round."""
        if self._is_warned or (pointer is not None and pointer.has_ended):
            return
        left = self._urls.expires - time.time()
        last = self._last_round
        if left <= self._notice:
            problem = f"expire in {format_seconds(max(0, left))}"
        elif pointer is not None and last <= pointer.round and last < pointer.rounds:
            problem = f"end with round {last} of {pointer.rounds}"
        else:
            return
        self._is_warned = True
        remedy = "" if self._file is None else f" and save it as {self._file}; no restart is needed"
        self._last_wait.tell(
            f"the URLs of client {self.client!r} {problem}: request a new URL file{remedy}"
        )

    def _adopt(self, urls: UrlSet) -> None:
        self._urls = urls
        self._is_warned = False
        self._notice = min(max((urls.expires - time.time()) / 4, _MIN_NOTICE), _MAX_NOTICE)
        self._last_round = max((update.round or 0 for update in urls.updates), default=0)


def file_version(file: Path | None) -> tuple[int, ...] | None:
    """Return a value that changes with a file, or None if it cannot be read again, like a pipe."""
    try:
        if file is None or not file.is_file():
            return None
        state = file.stat()
    except OSError:
        return None
    return state.st_ino, state.st_size, state.st_mtime_ns
