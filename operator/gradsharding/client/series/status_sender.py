"""Tell the coordinator how far an invited site has come, and why it has ended.

Only a fixed code leaves the site, because an error's text can hold its data. Each request runs in
a thread, and its failure is merely logged, so a notice never holds up or fails the site.
"""

import errno
import logging
import os
import threading
import time
from contextlib import suppress

from gradsharding.api.pointer import Pointer
from gradsharding.client.connection.operations import put_bytes
from gradsharding.client.errors import TooLate
from gradsharding.client.series.access.base import SeriesAccess
from gradsharding.documents.status_notice import (
    OPT_OUT_VARIABLE,
    ClassifiedError,
    SiteState,
    status_key,
)
from gradsharding.errors import GradsShardingError, StoreRefused, UpdateError

log = logging.getLogger(__name__)

QUIET_SECONDS = 10.0
"""A step that ends sooner is not announced, so rapid rounds make no further requests."""
_REQUEST_SECONDS = 2.0
"""How long a request is retried, and how long a site that ends waits for it."""


def state_after(error: BaseException | None) -> SiteState:
    """Classify the end of a site by types and numbers, never by an error's text."""
    if not isinstance(error, Exception):
        return SiteState.STOPPED
    for cause in (error, error.__cause__):
        # The name is that of PyTorch's error, which this package must not import.
        if isinstance(cause, MemoryError) or type(cause).__name__ == "OutOfMemoryError":
            return SiteState.OUT_OF_MEMORY
        if isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT):
            return SiteState.DISK_FULL
    if isinstance(error, UpdateError) and not isinstance(error, TooLate):
        return SiteState.INVALID_UPDATE
    return error.state if isinstance(error, ClassifiedError) else SiteState.FAILED


class StatusSender:
    """One site's status notices. A secure site sends none, even if the coordinator offers a URL."""

    def __init__(self, access: SeriesAccess, *, is_secure: bool) -> None:
        self._access = access
        self._is_enabled = not is_secure and not os.environ.get(OPT_OUT_VARIABLE)
        self._key: str | None = None
        """The notice's key in the round that the site has entered last."""
        self._has_responded = False
        self._canceled = threading.Event()
        self._thread: threading.Thread | None = None
        self._writing = threading.Lock()

    def announce(self, pointer: Pointer, state: SiteState) -> None:
        """Report a step of a round, unless it ends soon. Does not block."""
        self.cancel()
        self._key = status_key(pointer.prefix, self._access.client)
        self._has_responded = False
        if (bucket := self._access.status_keys().get(self._key)) is not None:
            self._start(bucket, self._key, state, QUIET_SECONDS)

    def cancel(self) -> None:
        """Drop a notice that is not due yet."""
        self._canceled.set()

    def record_response(self) -> None:
        """Note that the round has the site's update, or knows that it gets none."""
        self.cancel()
        self._has_responded = True

    def end(self, error: BaseException | None) -> None:
        """Report the end to the first round that will miss the site, and wait briefly for that."""
        self.cancel()
        # A second process of this member must not speak for the one that is running.
        if self._key is None or (isinstance(error, StoreRefused) and error.code == "Busy"):
            return
        offered = self._access.status_keys()
        if self._has_responded:
            offered.pop(self._key, None)
        self._key = None
        if (key := next(iter(offered), None)) is not None:
            self._start(offered[key], key, state_after(error), delay=0)
        if self._thread is not None:
            self._thread.join(_REQUEST_SECONDS)

    def _start(self, bucket: str, key: str, state: SiteState, delay: float) -> None:
        if not self._is_enabled:
            return
        self._canceled = threading.Event()
        arguments = (bucket, key, state, delay, self._canceled)
        thread = threading.Thread(target=self._send, args=arguments, name="status", daemon=True)
        with suppress(RuntimeError):  # no thread can start without memory, or while Python exits
            thread.start()
            self._thread = thread

    def _send(
        self, bucket: str, key: str, state: SiteState, delay: float, canceled: threading.Event
    ) -> None:
        canceled.wait(delay)
        with self._writing:  # an earlier state must not arrive last
            if canceled.is_set() or self._access.plain_refusal() is not None:
                return
            until = time.monotonic() + _REQUEST_SECONDS
            try:
                put_bytes(self._access.store.other(bucket), key, state.body, until)
                log.info("told the coordinator: %s", state)
            except GradsShardingError as error:
                log.info("cannot tell the coordinator '%s': %s", state, error)
