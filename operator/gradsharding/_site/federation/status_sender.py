"""Tell the coordinator how far an invited site has come, and why it has ended.

Only a fixed code leaves the site, because an error's text can hold its data. Each request runs in
a thread, and its failure is merely logged, so a notice never holds up or fails the site.
"""

import errno
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from gradsharding._shared.documents.status_notice import (
    KILLED_VARIABLE,
    OPT_OUT_VARIABLE,
    ClassifiedError,
    SiteState,
    status_key,
)
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.transport.connection.operations import put_bytes
from gradsharding.api.pointer import Pointer
from gradsharding.errors import GradsShardingError, StoreRefused, UpdateError

log = logging.getLogger("gradsharding.client")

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
        self._was_killed = bool(os.environ.get(KILLED_VARIABLE))
        """Whether the site was killed, and has not answered a round since."""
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
        delay = QUIET_SECONDS
        if self._was_killed and state is SiteState.STARTED:
            state = SiteState.RESTARTED
            delay = 0  # the next kill may come sooner
        if self._key in self._access.status_keys():
            self._start(partial(self._put, self._key, state), delay)

    def cancel(self) -> None:
        """Drop a notice that is not due yet."""
        self._canceled.set()

    def record_response(self) -> None:
        """Note that the round has the site's update, or knows that it gets none."""
        self.cancel()
        self._has_responded = True
        self._was_killed = False

    def close(self) -> None:
        """Send nothing more."""
        self.cancel()
        self._key = None

    def end(self, error: BaseException | None) -> None:
        """Report the end to the first round that will miss the site, and wait briefly for that."""
        self.cancel()
        # A second process of this member must not speak for the one that is running.
        if self._key is None or (isinstance(error, StoreRefused) and error.code == "Busy"):
            return
        answered = self._key if self._has_responded else None
        self._key = None
        if self._access.status_keys():
            self._start(partial(self._put_end, answered, state_after(error)), delay=0)
        if self._thread is not None:
            self._thread.join(_REQUEST_SECONDS)

    def _start(self, write: Callable[[float], None], delay: float) -> None:
        if not self._is_enabled:
            return
        self._canceled = threading.Event()
        arguments = (write, delay, self._canceled)
        thread = threading.Thread(target=self._run, args=arguments, name="status", daemon=True)
        with suppress(RuntimeError):  # no thread can start without memory, or while Python exits
            thread.start()
            self._thread = thread

    def _run(self, write: Callable[[float], None], delay: float, canceled: threading.Event) -> None:
        canceled.wait(delay)
        with self._writing:  # an earlier state must not arrive last
            if canceled.is_set() or self._access.plain_refusal() is not None:
                return
            try:
                write(time.monotonic() + _REQUEST_SECONDS)
            except (GradsShardingError, MemoryError) as error:
                log.info("cannot send a status notice: %s", error)

    def _put_end(self, answered: str | None, state: SiteState, until: float) -> None:
        # A trainer may have outlasted its round, which did not miss the site for this reason.
        self._access.refresh_urls(until)
        if keys := [key for key in self._access.status_keys() if key != answered]:
            self._put(keys[0], state, until)

    def _put(self, key: str, state: SiteState, until: float) -> None:
        if (bucket := self._access.status_keys().get(key)) is not None:
            put_bytes(self._access.store.other(bucket), key, state.body, until)
            log.info("told the coordinator: %s", state)
