"""Read the messages of a secure round from its bucket, and publish the objects that close phases.

The published objects are the protocol's only state. Each is written once by a conditional PUT, so
every process that reads them arrives at the same transcript.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from gradsharding._shared.parallel import read_each
from gradsharding._shared.secure.phases import (
    FOLDER,
    MESSAGE_LIMIT,
    PUBLISHED_LIMIT,
    Phase,
    ProtocolError,
    message_key,
    notice_key,
    published_key,
)
from gradsharding._shared.secure.roster import Roster
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._shared.store.wire.error_mapping import TOO_MANY_HEADERS
from gradsharding.api.secure import SecureRound
from gradsharding.errors import ObjectGone, RoundFailed, StoreRefused
from gradsharding.errors.reason import Reason

_log = logging.getLogger(__name__)

FAILED = FOLDER + "failed.json"
"""Marks a failed round for every runner. Its outcome is deleted with the AggregationRound."""

_UNREADABLE = ("InvalidObjectState", "InvalidRange", "InvalidRequest", TOO_MANY_HEADERS)
"""Errors that a site can cause by the way it uploads. They must not block the other sites."""


class Message(NamedTuple):
    """One version of what a member wrote. It is valid unless it has a ``problem``."""

    key: str
    etag: str
    body: bytes = b""
    context: str | None = None
    problem: str = ""


class Board:
    """One process's copy of a round's transcript. Its methods raise StoreError."""

    def __init__(self, bucket: Bucket, prefix: str, secure: SecureRound) -> None:
        from gradsharding._shared.secure.transcript import Transcript  # loads `cryptography`

        self.transcript = Transcript(secure.roster, secure.round)
        self.absent: dict[str, tuple[str, ...]] = {}
        """The members that each closed phase expected in vain."""
        self._bucket = bucket
        self._prefix = prefix
        self._checked: dict[str, Message] = {}
        self._left: set[str] = set()
        """The members with a valid notice. A site cannot withdraw one, so each is read once."""
        self._invalid_notices: dict[str, str] = {}
        """The ETag of each member's last invalid notice."""

    def adopt(self, listing: Mapping[str, ObjectInfo]) -> None:
        """Add what was published since the last call. Raises RoundFailed, or ObjectGone."""
        while (phase := self.transcript.phase) is not None:
            if (info := listing.get(published_key(self._prefix, phase))) is None:
                break
            try:
                self._add(phase, self._read(info, PUBLISHED_LIMIT))
            except ProtocolError as error:
                raise RoundFailed(
                    Reason.PROTOCOL_FAILED,
                    f"{self._bucket.name}/{info.key} is damaged, or belongs to another roster or "
                    f"round: {error}",
                ) from None
        if self._prefix + FAILED in listing:
            raise RoundFailed(
                Reason.PROTOCOL_FAILED,
                f"the round under {self._bucket.name}/{self._prefix} has failed before, and a "
                "round with secure aggregation never runs again",
            )

    def messages(self, listed: Mapping[str, ObjectInfo]) -> dict[str, Message]:
        """Validate the listed messages of the open phase, by member."""

        def check(name: str) -> None:
            with suppress(ObjectGone):  # the next listing has its replacement
                self.check(name, listed[name], partial(self._read, listed[name], MESSAGE_LIMIT))

        read_each(
            check, [name for name, info in listed.items() if not self._is_checked(name, info)]
        )
        return {
            name: self._checked[name]
            for name, info in listed.items()
            if self._is_checked(name, info)
        }

    def check(self, name: str, info: ObjectInfo, read: Callable[[], bytes]) -> Message:
        """Validate a member's message for the open phase, once for each ETag."""
        if not self._is_checked(name, info):
            try:
                body = read()
                message = Message(info.key, info.etag, body, self.transcript.check(name, body))
            except ProtocolError as error:
                message = Message(info.key, info.etag, problem=str(error))
            self._checked[name] = message
        return self._checked[name]

    def left(self, names: Collection[str], listing: Mapping[str, ObjectInfo]) -> tuple[str, ...]:
        """Return those of these members that have sent a valid notice."""

        def check(name: str) -> None:
            info = listing[notice_key(self._prefix, name)]
            try:
                self.transcript.check_notice(name, self._read(info, MESSAGE_LIMIT))
            except ObjectGone:
                pass  # the next listing has its replacement
            except ProtocolError as error:
                self._invalid_notices[name] = info.etag
                _log.warning("ignoring %s/%s: %s", self._bucket.name, info.key, error)
            else:
                self._left.add(name)

        def is_unread(name: str) -> bool:
            info = listing.get(notice_key(self._prefix, name))
            if info is None or name in self._left:
                return False
            return info.etag != self._invalid_notices.get(name)

        read_each(check, filter(is_unread, names))
        return tuple(name for name in names if name in self._left)

    def publish(self, phase: Phase, messages: Mapping[str, Message]) -> None:
        """Close the open phase. If another process was first, ``adopt`` reads its version."""
        bodies = {name: message.body for name, message in messages.items()}
        etags = {name: message.etag for name, message in messages.items()}
        body = self.transcript.bundle(bodies, etags if phase is Phase.UPDATE else None)
        if self._bucket.put_new(published_key(self._prefix, phase), body):
            self._add(phase, body)

    def _is_checked(self, name: str, info: ObjectInfo) -> bool:
        return name in self._checked and self._checked[name][:2] == (info.key, info.etag)

    def _add(self, phase: Phase, body: bytes) -> None:
        expected = self.transcript.expected
        self.transcript.add(body)
        present = self.transcript.took_part(phase)
        self.absent[phase.value] = tuple(name for name in expected if name not in present)

    def _read(self, info: ObjectInfo, limit: int) -> bytes:
        if not 0 < info.size <= limit:
            raise ProtocolError(f"it has {info.size:,} bytes, but must have 1 to {limit:,}")
        try:
            return self._bucket.read(info.key, 0, info.size, info.etag)
        except StoreRefused as error:
            if error.code not in _UNREADABLE:
                raise
            raise ProtocolError(f"the store cannot return it ({error.code})") from None


def mark_failed(bucket: Bucket, prefix: str) -> None:
    """Keep every runner from resuming a failed round that has entered the protocol."""
    if bucket.stat(published_key(prefix, Phase.KEYS)) is not None:
        bucket.put_new(prefix + FAILED, b"{}")


def progress(bucket: Bucket, prefix: str, roster: Roster) -> tuple[Phase | None, tuple[str, ...]]:
    """Return the open phase, or None after the last, and the members that it awaits.

    It takes one listing and validates nothing, so it is for display only. Raises StoreError.
    """
    written = {info.key: info.last_modified for info in bucket.list(prefix)}
    expected = roster.names
    for phase in Phase:
        times = {name: written.get(message_key(prefix, phase, name)) for name in expected}
        if (closed := written.get(published_key(prefix, phase))) is None:
            silent = (name for name, time in times.items() if time is None)
            return phase, tuple(name for name in silent if notice_key(prefix, name) not in written)
        expected = tuple(name for name, time in times.items() if time and time <= closed)
    return None, ()
