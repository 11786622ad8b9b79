"""Tell the coordinator that a site skips a round, so that nobody waits for it.

The requests run in a thread, and a failure is merely logged: the caller may be an event loop, or a
process that is about to exit. A notice that an outage has lost is sent again, because a series that
waits for silent members would otherwise wait for this site forever.
"""

import logging
import threading
import time
from contextlib import suppress
from functools import partial

from gradsharding._shared.secure.phases import notice_key
from gradsharding._shared.store.wire.absence import Doubt
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.connection.operations import put_bytes, read_if_exists
from gradsharding.api.pointer import MAX_BYTES, Pointer
from gradsharding.errors import GradsShardingError, StoreNotWritable, StoreUnreachable

log = logging.getLogger("gradsharding.client")

_SECONDS = 2.0
"""How long requests are retried, and how long ``join`` waits for them."""


class DropoutNotice:
    """A site's signed notice for the round of ``pointer``, ready to be sent.

    Args:
        body: The result of ``SiteRound.notice``.
        store: The bucket of the pointer, whose key is ``pointer_key``.
    """

    def __init__(
        self, body: bytes, member: str, store: Access, pointer_key: str, pointer: Pointer
    ) -> None:
        self._body = body
        self._key = notice_key(pointer.prefix, member)
        self._store = store
        self._pointer_key = pointer_key
        self._pointer = pointer
        self._thread = self._new_thread()
        self._is_lost = False
        self._first_call = threading.Lock()

    def send(self) -> None:
        """Start sending, from any thread. It neither blocks nor raises."""
        if self._first_call.acquire(blocking=False):
            self._start()

    def resend_if_lost(self) -> None:
        """Start sending again if the store was unreachable, full or read-only."""
        if self._is_lost:
            self._is_lost = False
            self._thread = self._new_thread()
            self._start()

    def join(self) -> None:
        """Wait briefly for a notice that is being sent."""
        if self._thread.is_alive():
            self._thread.join(_SECONDS)

    def _new_thread(self) -> threading.Thread:
        return threading.Thread(target=self._run, name="secure-notice", daemon=True)

    def _start(self) -> None:
        with suppress(RuntimeError):  # no thread can start while the interpreter exits
            self._thread.start()

    def _run(self) -> None:
        pointer = self._pointer
        until = time.monotonic() + _SECONDS
        try:
            # Retention may have passed a round that is over, and would never delete the notice.
            if is_collecting(self._store, self._pointer_key, pointer.round, until):
                put_bytes(self._store.other(pointer.bucket), self._key, self._body, until)
                log.info("round %d: sent the notice that this site skips it", pointer.round)
        except GradsShardingError as error:  # the round can end without the notice
            log.info("round %d: cannot send the dropout notice: %s", pointer.round, error)
            self._is_lost = isinstance(error, StoreUnreachable | StoreNotWritable)


def is_collecting(store: Access, pointer_key: str, number: int, until: float) -> bool:
    """Read the pointer, and check whether it still collects a round.

    The site has read it before, so it counts as unchanged until its absence is certain.
    """
    action = f"read the pointer {pointer_key!r}"
    read = partial(read_if_exists, store, pointer_key, action, limit=MAX_BYTES + 1, until=until)
    doubt = Doubt("the pointer", was_seen=True)
    while (response := read()) is None:
        if doubt.confirms_absence(store.absence_policy):
            return False
        if not doubt.pause(store.retry_policy, until):
            return True
    return Pointer.from_json(response.body, pointer_key).collects(number)
