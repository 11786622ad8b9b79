"""Make a site's requests outlast outages and expired invitations."""

import time
from collections.abc import Callable
from functools import partial
from math import inf

from gradsharding._site.federation.federation import Federation
from gradsharding._site.federation.same_start import can_count
from gradsharding._site.joining import events
from gradsharding._site.joining.events import Notice, OnEvent, Problem
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.transport.connection.url_access import URLS_EXPIRED
from gradsharding._site.transport.connection.waiting import retry_until_reachable
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ResourceError, StoreError, StoreRefused

_WARNING_LABEL = "warning: "


class Connection:
    """The requests of one site."""

    def __init__(self, federation: Federation, options: JoinOptions, on_event: OnEvent) -> None:
        self._federation = federation
        self._options = options
        self._on_event = on_event

    def tell(self, message: str) -> None:
        """Pass on a message of the client library, which labels its warnings."""
        if message.startswith(_WARNING_LABEL):
            self._on_event(Problem(message.removeprefix(_WARNING_LABEL)))
        else:
            self._on_event(Notice(message))

    def with_valid_urls[T](self, request: Callable[[], T]) -> T:
        """Repeat a request while an invitation has expired, so that a trained update is kept."""
        is_reported = False
        while True:
            try:
                return request()
            except StoreRefused as error:
                if error.code != URLS_EXPIRED or not self._options.awaits_file:
                    raise
                if not is_reported:
                    self._on_event(Problem(f"{error} Waiting for it; no restart is needed."))
                is_reported = True
            time.sleep(self._options.poll_seconds)

    def retry[T](self, request: Callable[[], T], write_seconds: float = inf) -> T:
        """Repeat a request through an outage, and for ``write_seconds`` while writes are rejected."""
        if not self._options.awaits_store:
            return request()
        retrying = partial(retry_until_reachable, request, self.tell, write_seconds=write_seconds)
        return self.with_valid_urls(retrying)

    def transfer[T](self, request: Callable[..., T], step: str) -> T:
        """Run a download or an upload, and report its progress."""

        def progress(done: int, total: int) -> None:
            self._on_event(events.TransferProgress(step, done, total))

        self._on_event(events.TransferStarted())
        try:
            return self.retry(partial(request, parallel=self._options.parallel, progress=progress))
        finally:
            self._on_event(events.TransferEnded())

    def is_open(self, current: Pointer, *, is_training: bool = False) -> bool:
        """Check whether an update for the round can still count, or the pointer is unreadable.

        Raises MemberRemoved, which stops the trainer.
        """
        try:
            if is_training:
                latest = self._federation.poll_if_due(self._options.poll_seconds)
            else:
                latest = self._federation.poll(until=time.monotonic())
        except StoreError, ResourceError:
            return True
        return can_count(current, latest)
