"""Carry one round's messages between a site and the bucket."""

import itertools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf

from gradsharding._shared.secure.phases import (
    PUBLISHED_LIMIT,
    LeftOut,
    Phase,
    message_key,
    published_key,
)
from gradsharding._shared.secure.site import SiteRound
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.secure.dropout_notice import is_collecting
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.connection.operations import (
    IgnoreDenied,
    put_bytes,
    put_bytes_if_absent,
    read_if_exists,
)
from gradsharding._site.transport.connection.url_access import URLS_EXPIRED
from gradsharding.api.pointer import Pointer
from gradsharding.errors import (
    GradsShardingError,
    StoreError,
    StoreNotWritable,
    StoreRefused,
    StoreUnreachable,
)
from gradsharding_reducer.masks import Stream

log = logging.getLogger("gradsharding.client")

_MIN_PAUSE = 0.1
_MAX_PAUSE = 2.0
_BACKOFF = 0.1
"""Between reads of an open phase, a site pauses for a tenth of the time that it has waited."""
_READS_PER_POINTER = 4
_READS_PER_RESEND = 15 * _READS_PER_POINTER
"""At most two minutes of pauses. A resend thus follows a check that the round still collects."""
_LONGEST_PHASE_SECONDS = 60.0
_JOIN_SECONDS = 2.0
"""How long ``join`` waits for a request of the thread. A silent store must not delay an exit."""


class EnteredRound:
    """A round that a site has entered. A thread runs Keys and Shares while the site trains.

    Each message is computed once and kept, so a call that failed with StoreError can be repeated.

    Args:
        site: The round's secrets.
        store: The bucket of the pointer, whose key is ``pointer_key``.
        pointer: The pointer with which the site entered. Later ones can only end the round.
        poll_seconds: The longest pause between reads. It is limited to 2 s, since others wait.
        claim_shares: Returns whether this process is the one that may go beyond Keys.
    """

    def __init__(
        self,
        site: SiteRound,
        member: str,
        store: Access,
        pointer_key: str,
        pointer: Pointer,
        poll_seconds: float,
        claim_shares: Callable[[], bool],
    ) -> None:
        self.pointer = pointer
        self.is_closed = False
        self._site = site
        self._claim_shares = claim_shares
        self._member = member
        self._store = store
        self._pointer_key = pointer_key
        self._max_pause = min(poll_seconds, _MAX_PAUSE)
        self._messages: dict[Phase, bytes] = {}
        self._written: set[Phase] = set()
        self._failure: GradsShardingError | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="secure-round", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Leave the round, from any thread. Waiting ends at once, a request after its response."""
        self.is_closed = True
        self._stop.set()

    def join(self) -> None:
        """Wait for the thread of a closed round to end."""
        self._thread.join(_JOIN_SECONDS)

    def published_shares(self) -> bytes:
        """Take over from the thread, and wait until Shares has closed."""
        self._stop.set()
        self._thread.join()
        self._stop.clear()
        if self._failure is not None:
            raise self._failure
        self._share_keys(inf)
        return self._wait_for(Phase.SHARES)

    def masks(self, published_shares: bytes, context: str) -> tuple[tuple[Stream, ...], str]:
        """Return the streams and the statement for the site's only masked file."""
        with _left_out_as_too_late():
            return self._site.masks(published_shares, context)

    def confirm(self) -> None:
        """Confirm the survivors. Raises TooLate if the site is not among them."""
        self._send(Phase.CONFIRM, lambda: self._site.confirm(self._wait_for(Phase.UPDATE)))

    def reveal(self) -> None:
        """Reveal this site's shares, once enough survivors have confirmed."""
        # The update is in the sum now, even if the others complete the round without this site.
        with suppress(TooLate):
            self._send(Phase.REVEAL, lambda: self._site.reveal(self._wait_for(Phase.CONFIRM)))

    def _run(self) -> None:
        is_logged = False
        while not self._stop.is_set():
            try:
                self._share_keys(0.0)  # this loop retries, so that a request never delays a stop
            except StoreUnreachable:
                self._stop.wait(self._max_pause)
                continue
            except _Stopped:
                pass
            except StoreError as error:
                # upload repeats the step, and reports the error.
                if not is_logged:
                    log.info("round %d: cannot exchange keys yet: %s", self.pointer.round, error)
                is_logged = True
                has_expired = isinstance(error, StoreRefused) and error.code == URLS_EXPIRED
                if has_expired or isinstance(error, StoreNotWritable):
                    # Either may be fixed soon, and Shares would close before training ends.
                    self._stop.wait(self._max_pause)
                    continue
            except GradsShardingError as error:
                self._failure = error
            return

    def _share_keys(self, until: float) -> None:
        self._send(Phase.KEYS, self._site.keys, until)
        self._send(Phase.SHARES, lambda: self._deal_shares(until), until)

    def _deal_shares(self, until: float) -> bytes:
        published_keys = self._wait_for(Phase.KEYS, until)
        if not self._claim_shares():
            number = self.pointer.round
            raise LeftOut(
                f"another process with this site's key has entered round {number} or later, "
                "or a folder with the key's records has become read-only"
            )
        return self._site.shares(published_keys)

    def _send(self, phase: Phase, compute: Callable[[], bytes], until: float = inf) -> None:
        if phase not in self._messages:
            with _left_out_as_too_late():
                self._messages[phase] = compute()
        if phase in self._written:
            return
        key = message_key(self.pointer.prefix, phase, self._member)
        try:
            self._put(key, self._messages[phase], until)
        except StoreError:
            # A member's URLs are withdrawn when its round closes.
            with suppress(StoreError):
                self._require_collecting(0.0)
            raise
        self._written.add(phase)
        log.info("round %d: sent the %s message", self.pointer.round, phase)

    def _put(self, key: str, message: bytes, until: float) -> None:
        """Write a message. A phase is too short for the caller's backoff after a full store."""
        store = self._store.other(self.pointer.bucket)
        give_up_at = min(until, time.monotonic() + _LONGEST_PHASE_SECONDS)
        while True:
            try:
                put_bytes(store, key, message, until)
            except StoreNotWritable:
                if time.monotonic() >= give_up_at or self._stop.wait(self._max_pause):
                    raise
            else:
                return

    def _wait_for(self, phase: Phase, until: float = inf) -> bytes:
        started = time.monotonic()
        for reads in itertools.count(1):
            if (published := read_published(self._store, self.pointer, phase, until)) is not None:
                log.info("round %d: the %s phase has closed", self.pointer.round, phase)
                return published
            if reads % _READS_PER_POINTER == 0:
                try:
                    self._require_collecting(until)
                except TooLate:
                    # The phase may have closed, and the round after it, since the last read.
                    if published := read_published(self._store, self.pointer, phase, until):
                        return published
                    raise
            if phase is Phase.KEYS and reads % _READS_PER_RESEND == 0:
                self._resend_keys_if_lost()
            pause = min(max((time.monotonic() - started) * _BACKOFF, _MIN_PAUSE), self._max_pause)
            if self.is_closed or self._stop.wait(pause):
                break
        if self.is_closed:
            raise TooLate(f"this site has left round {self.pointer.round}: wait for the next round")
        raise _Stopped

    def _resend_keys_if_lost(self) -> None:
        """A bucket that was restored from a backup may lack the message, and Keys may wait for it.

        An invited site cannot read its message to find out. The write is conditional, because it
        must not replace the keys of a process that has taken this one's place.
        """
        if self.is_closed:
            return
        store = self._store.other(self.pointer.bucket)
        key = message_key(self.pointer.prefix, Phase.KEYS, self._member)
        with suppress(StoreError):  # the message is probably there, so this must not end the wait
            if put_bytes_if_absent(store, key, self._messages[Phase.KEYS], until=0.0):
                log.info("round %d: sent the lost Keys message again", self.pointer.round)

    def _require_collecting(self, until: float) -> None:
        number = self.pointer.round
        if not is_collecting(self._store, self._pointer_key, number, until):
            raise TooLate(f"round {number} no longer accepts updates: wait for the next round")


class _Stopped(Exception):
    """The thread was asked to hand over."""


def read_published(store: Access, pointer: Pointer, phase: Phase, until: float) -> bytes | None:
    """Read the object that closed a phase, or return None while the phase is open."""
    key = published_key(pointer.prefix, phase)
    with IgnoreDenied():  # without ListBucket, AWS denies access to an object that does not exist
        response = read_if_exists(
            store.other(pointer.bucket), key, f"read {key!r}", limit=PUBLISHED_LIMIT, until=until
        )
        return None if response is None else response.body
    return None


@contextmanager
def _left_out_as_too_late() -> Iterator[None]:
    try:
        yield
    except LeftOut as error:
        raise TooLate(f"{error}: wait for the next round") from None
