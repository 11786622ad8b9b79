"""Decide which rounds a site with a pinned roster enters."""

import logging
import secrets
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from gradsharding._shared.secure.phases import Phase, ProtocolError
from gradsharding._shared.secure.roster import Roster, normalize_fingerprint
from gradsharding._shared.secure.site import SiteRound
from gradsharding._site.federation.errors import RosterChanged
from gradsharding._site.federation.secure.dropout_notice import DropoutNotice
from gradsharding._site.federation.secure.entered_round import EnteredRound, read_published
from gradsharding._site.federation.secure.identity_file import is_readable_by_others, read_identity
from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.connection.waiting import Pause, Tell
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ResourceError
from gradsharding.errors.reason import WarningCode

log = logging.getLogger("gradsharding.client")

_OLD_ROSTER = (
    "the roster has no modelDigest, so the coordinator can change the config files, and tell each "
    "site another number of rounds: ask the owner of the series to add "
    "spec.secureAggregation.modelDigest, which gradsharding roster --urls prints"
)
_RECREATED = (
    ". If the series was recreated, ask its owner for a new spec.secureAggregation.id and pin the "
    "new fingerprint. Never delete the key's .state folder"
)


class SiteLocation(NamedTuple):
    """The pointer's bucket and key, and the site's name in that series."""

    store: Access
    pointer_key: str
    member: str


class PinnedSite:
    """A site's identity and pinned roster, and the one round that it is in.

    Attributes:
        entered: The round that the site entered last, if any.
        must_reset: Whether the site had not confirmed its previous training when it entered that.
        inputs: Digests of what its trainers received in that round, also before a restart.
    """

    def __init__(self, identity: Path, fingerprint: str) -> None:
        self._identity = read_identity(identity)
        self._ledger = Ledger(identity)
        self._pinned = normalize_fingerprint(fingerprint)
        if is_readable_by_others(identity):
            log.warning(
                "other users can read the key %s, and could sign as this site: run chmod 600 on it",
                identity,
            )
        self.entered: EnteredRound | None = None
        self.must_reset = False
        self.inputs = frozenset[str]()
        self._stop: Callable[[], object] = lambda: None
        """Closes the entered round. Garbage collection calls it too, so it makes no request."""
        self._notice: DropoutNotice | None = None
        """For the last round that was entered or skipped."""
        self._seen: tuple[int, Pause] | None = None
        """The last round that was entered or skipped, and why it needs nothing more."""
        self._highest = -1
        """The highest round that this process has entered or skipped."""

    def observe(self, pointer: Pointer) -> None:
        """Leave the round once the pointer has moved on."""
        if self.entered is not None and not pointer.collects(self.entered.pointer.round):
            self._stop()

    def leave(self) -> None:
        """Drop out of an unfinished round, and tell the coordinator. It never blocks."""
        is_awaited = self.entered is not None and not self.entered.is_closed
        self._stop()
        if is_awaited and self._notice is not None:
            self._notice.send()

    def close(self) -> None:
        """Leave the round, and wait for its threads."""
        self.leave()
        if self._notice is not None:
            self._notice.join()
        if self.entered is not None:
            self.entered.join()

    def enter(
        self,
        location: SiteLocation,
        pointer: Pointer,
        tell: Tell,
        until: float,
        poll_seconds: float,
    ) -> Pointer | Pause:
        """Enter a collecting round, and return its pointer as of then, or else the reason to wait.

        Raises:
            RosterChanged: The pointer has another roster than the pinned one.
            ResourceError: It has none, or the roster does not list this site with its key.
        """
        roster = self._pinned_roster(pointer)
        number = pointer.round
        store, pointer_key, member = location
        self.observe(pointer)
        if self.entered is not None and not self.entered.is_closed:
            return self.entered.pointer
        if self._seen is not None and self._seen[0] == number:
            if self._notice is not None:
                self._notice.resend_if_lost()
            return self._seen[1]
        try:
            site = SiteRound(self._identity, roster, number, member)
        except ProtocolError as error:
            raise ResourceError(str(error)) from None
        has_started = read_published(store, pointer, Phase.KEYS, until) is not None
        was_confirmed = self._ledger.is_confirmed(roster)
        # Only a restart leads back into a round, or the pointer could rerun a trainer at will.
        is_new = number > self._highest
        entrant = secrets.token_hex(16) if is_new and not has_started else None
        highest = self._ledger.enter(roster, number, trains=not has_started, entrant=entrant)
        self._highest = max(self._highest, number)
        self._notice = DropoutNotice(site.notice(), member, store, pointer_key, pointer)
        if highest is None and entrant is not None:
            if roster.version == 1 and self.entered is None:
                log.warning(_OLD_ROSTER)
            self.must_reset = not was_confirmed
            self.inputs = self._ledger.inputs(roster)
            claim_shares = partial(self._ledger.claim_shares, roster, entrant)
            self.entered = EnteredRound(
                site, member, store, pointer_key, pointer, poll_seconds, claim_shares
            )
            self._stop = weakref.finalize(self, self.entered.close)
            self._seen = (number, Pause(f"{member} has finished its part in round {number}"))
            return pointer
        why = "its keys have already been exchanged"
        if highest is not None:
            why = f"this site has already entered round {highest}, and never repeats a round"
            self._notice.send()  # a site that has only missed Keys is not awaited
        if highest is not None and highest > number:
            why += _RECREATED
        skipping = Pause(f"skipping round {number}: {why}")
        self._seen = (number, skipping)
        tell(f"{WarningCode.SAT_OUT}: {skipping.reason}")
        return skipping

    def record_input(self, digest: str) -> None:
        """Add to ``inputs``, before the trainer of an entered round gets it.

        It also counts if this process has left the round, because a later one may enter it again.

        Raises:
            ResourceError: The record is damaged or cannot be written.
            StoreRefused: Another process is using it.
        """
        if self.entered is not None:
            pointer = self.entered.pointer
            roster = self._pinned_roster(pointer)
            self._ledger.add_input(roster, pointer.round, digest)
            self.inputs |= {digest}

    def record_confirmation(self) -> None:
        """Record that the site has confirmed the survivors of the entered round."""
        assert self.entered is not None
        pointer = self.entered.pointer
        self._ledger.confirm(self._pinned_roster(pointer), pointer.round)

    def records_folder(self) -> Path:
        """Return the durable folder next to the key. Raises OSError."""
        return self._ledger.folder()

    def roster_for_download(self, pointer: Pointer) -> Roster:
        """Return the pinned roster, also if the pointer of an ended series has another or none.

        Raises as ``enter`` does if the site has never seen the pinned roster.
        """
        if pointer.roster is None or pointer.roster.fingerprint != self._pinned:
            recorded = self._ledger.accepted(None, self._pinned)
            if recorded is not None:
                return recorded
        return self._pinned_roster(pointer)

    def _pinned_roster(self, pointer: Pointer) -> Roster:
        if (roster := pointer.roster) is None:
            raise ResourceError(
                f"round {pointer.round} of the series {pointer.series!r} does not use secure aggregation, "
                "and a site with a pinned roster never uploads a plain update: contact the owner "
                "of the series"
            )
        if roster.fingerprint == self._pinned:
            return roster
        old = self._ledger.accepted(roster, self._pinned)
        changes = [] if old is None else roster.changes_since(old)
        since = f" Since this site last took part: {'; '.join(changes)}." if changes else ""
        raise RosterChanged(
            f"The roster of the series {pointer.series!r} has the fingerprint {roster.fingerprint}, "
            f"not the pinned {self._pinned}.{since} To continue, compare the new fingerprint with "
            "the other members outside the bucket, then pin it (--roster, or roster=).",
            roster.fingerprint,
            changes,
        )
