"""Decide what a member's document says about its updates: receipts and multipart uploads.

A member cannot read its own update, and the store responds with ``NoSuchUpload`` both for an upload
that was completed and for one that it has removed. MinIO removes an upload 24 hours after it was
started, even while parts arrive. Only the runner can tell the two cases apart:

    the update is                 the document has
    missing                       an open upload
    stored                        a receipt, and no new upload
    rejected                      a receipt with the cause, and an open upload unless it is masked
    in ``pointer.unusable``       an open upload

The ID of a completed upload stays in the document. Sites of earlier releases ignore receipts, and
would send their whole update again if they found an open upload, or fail if they found none.

A site whose update fits into a single PUT falls back to that if its upload has ended. The runner
therefore spends no requests on watching such uploads, and issues receipts only for rejections.

An upload that is stuck counts as ended: see ``stuck_watch``.
"""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from gradsharding._coordinator.members.documents import Entry
from gradsharding._coordinator.members.grants import Grant
from gradsharding._coordinator.members.stuck_watch import StuckWatch
from gradsharding._coordinator.members.update_watch import UpdateWatch
from gradsharding._coordinator.rounds.state.rejections import RoundRejections
from gradsharding._shared.documents.invitation import Receipt
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.bucket import may_be_aliased
from gradsharding._shared.store.logs import outage_log
from gradsharding._shared.store.stuck_uploads import describe_stuck
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.errors import StoreRefused

_log = logging.getLogger("gradsharding.members")

CHECK_SECONDS = 300.0
"""The time between checks of a member's multipart uploads, unless its update changes.

Only such a check finds an upload that the store has removed. It takes up to three listings, and
cannot serve several members, because MinIO lists uploads only by their exact key.
"""


@dataclass(slots=True)
class Offer:
    """The receipts and uploads of a document that is about to be written.

    Attributes:
        receipts: In the order of their rounds.
        uploads: The ID of each round's multipart upload.
        started: The key and ID of the uploads to abort if the document is not written.
        unused: Those to abort once it is written.
    """

    receipts: list[Receipt] = field(default_factory=list)
    uploads: dict[int, str] = field(default_factory=dict)
    started: list[tuple[str, str]] = field(default_factory=list)
    unused: list[tuple[str, str]] = field(default_factory=list)


class _Finding(NamedTuple):
    """What the store holds under the key of one update."""

    receipt: Receipt | None
    is_final: bool
    """Whether an update is stored that the member has no reason, or no right, to replace."""
    is_open: bool
    """Whether the upload in the member's document still takes parts."""
    strays: tuple[str, ...]
    """The unfinished uploads that are certainly not the one in the document."""


class Receipts:
    """Follows the updates of one series. Threads may handle different members at the same time.

    Every method may raise StoreError.
    """

    def __init__(
        self, updates: Bucket, clock: Callable[[], float], monotonic: Callable[[], float]
    ) -> None:
        self._updates = updates
        self._clock = clock
        self._checked: dict[str, float] = {}
        self.stuck = StuckWatch(updates, clock, monotonic)
        self._started: dict[str, str] = {}
        """The last upload that this process started for each member."""
        self._has_warned = False
        self.watch = UpdateWatch(updates, monotonic)
        self.rejections: RoundRejections | None = None
        """The last report of the collecting round, or None if this process has had none."""

    def are_current(self, entry: Entry, pointer: Pointer | None, grant: Grant) -> bool:
        """Check a document that was signed for this round. Makes requests only if a check is due."""
        if pointer is None:
            return True
        rejected = self._rejected(entry, pointer, grant)
        if self._must_replace_upload(entry, pointer, grant):
            return False
        has_rejections = rejected == _with_cause(entry.receipts)
        if not grant.needs_parts or not grant.writes:
            return has_rejections
        now = self._clock()
        keys = {location.key for _, location in grant.writes}
        is_due = now >= self.next_check(entry.member, entry.record.signed, grant)
        if has_rejections and not is_due and self.watch.changed.isdisjoint(keys):
            return True
        receipts = {receipt.round: receipt for receipt in entry.receipts}
        for number, location in grant.writes:
            found = self._inspect(entry, pointer, number, location.key, rejected.get(number))
            needs_upload = not found.is_final and not found.is_open
            if needs_upload or found.receipt != receipts.get(number):
                return False
        self._checked[entry.member] = now
        self.watch.changed.difference_update(keys)
        return True

    def _must_replace_upload(self, entry: Entry, pointer: Pointer, grant: Grant) -> bool:
        location = dict(grant.writes).get(pointer.round)
        upload = entry.uploads.get(pointer.round)
        if location is None or upload is None or not self.stuck.is_overdue(pointer):
            return False
        if not self.stuck.confirms(entry.member, location.key, upload):
            return False
        rejected = self._rejected(entry, pointer, grant).get(pointer.round)
        if self._list(entry, pointer, pointer.round, location.key, rejected).is_final:
            return False  # the site has sent one PUT instead
        cause = describe_stuck(self._updates, location.key)
        outage_log.warning("%r gets a new upload, because %s", entry.member, cause)
        return True

    def next_check(self, member: str, signed: float, grant: Grant) -> float:
        """Return when to check the uploads of a document that was ``signed`` at this time."""
        if not grant.needs_parts or not grant.writes:
            return math.inf
        checked = max(signed, self._checked.get(member, 0.0))
        # All members fall due at the same moments, so that they share a listing of the documents.
        return (checked // CHECK_SECONDS + 1) * CHECK_SECONDS

    def offer(self, entry: Entry, pointer: Pointer | None, grant: Grant) -> Offer:
        """Find the receipts for a member's next document, and start the uploads that it needs."""
        if pointer is None:
            return Offer()
        rejected = self._rejected(entry, pointer, grant)
        if grant.up_to is None:
            return Offer(list(rejected.values()))
        offer = Offer()
        for number, location in grant.writes:
            if number < pointer.round and not grant.needs_parts:
                if number in entry.uploads:  # a late upload may still be running
                    offer.uploads[number] = entry.uploads[number]
                continue
            with self.unless_optional(grant):
                self._add_upload(offer, entry, pointer, number, location.key, rejected.get(number))
        if not grant.needs_parts:
            offer.receipts = list(rejected.values())
        return offer

    def unusable(self, pointer: Pointer | None, grant: Grant) -> tuple[str, ...]:
        """Return those of the pointer's unusable ETags that are a member's own."""
        if pointer is None or not pointer.unusable:
            return ()
        etags = (self._stored_etag(location.key) for _, location in grant.writes)
        return tuple(etag for etag in etags if etag is not None and etag in pointer.unusable)

    def _stored_etag(self, key: str) -> str | None:
        # Unlike a HEAD request, a listing works however the member encrypted or labeled the object.
        return next((info.etag for info in self._updates.list(key) if info.key == key), None)

    @contextmanager
    def unless_optional(self, grant: Grant) -> Iterator[None]:
        """Raise the store's refusal to manage uploads only if a single PUT cannot replace them."""
        try:
            yield
        except StoreRefused as error:
            self._started.clear()  # start no further upload that could not be listed and aborted
            if grant.needs_parts:
                raise
            if grant.prefers_one_put:
                _log.debug("cannot manage the members' multipart uploads: %s", error)
            elif not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "cannot manage the members' multipart uploads, so sites may have to send each "
                    "update in one request. Grant s3:ListBucketMultipartUploads and "
                    "s3:AbortMultipartUpload on the updates. %s",
                    error,
                )

    def _add_upload(
        self,
        offer: Offer,
        entry: Entry,
        pointer: Pointer,
        number: int,
        key: str,
        rejected: Receipt | None,
    ) -> None:
        if rejected is None and self._is_untouched(entry, number):
            found = _Finding(None, False, False, ())
        else:
            found = self._inspect(entry, pointer, number, key, rejected)
        upload = entry.uploads.get(number)
        if upload is None or not (found.is_final or found.is_open):
            self._started.pop(entry.member, None)  # a lost response would leave a stray
            upload = self._updates.create_upload(key)
            self._started[entry.member] = upload
            if found.is_final:  # a new document needs the ID of an upload that has ended
                self._updates.abort_upload(key, upload)
            else:
                offer.started.append((key, upload))
                if number in entry.uploads:
                    _log.info(
                        "series %s: reissuing the multipart upload of %r for round %d",
                        pointer.series,
                        entry.member,
                        number,
                    )
        offer.uploads[number] = upload
        offer.unused += [(key, stray) for stray in found.strays]
        if found.receipt is not None:
            offer.receipts.append(found.receipt)

    def _is_untouched(self, entry: Entry, number: int) -> bool:
        """Return whether a round is new to a member, and this process has left it no stray upload.

        A listing could then find only another process's strays, which the round's end aborts.
        """
        if entry.record.round is None or entry.record.round >= number:
            return False
        return self._started.get(entry.member) in entry.uploads.values()

    def _rejected(self, entry: Entry, pointer: Pointer, grant: Grant) -> dict[int, Receipt]:
        """Return a receipt for each of the member's updates that is rejected, by round."""
        if pointer.state is not SeriesState.COLLECTING:
            return {}  # the listing that closed the round may have accepted it
        report = self.rejections
        if report is None or report.round != pointer.round:
            # After a restart, and in ``invite``, the document is the only record.
            return _with_cause(entry.receipts) if entry.record.round == pointer.round else {}
        return {
            number: Receipt(number, update.etag, update.cause)
            for number, location in grant.writes
            for update in report.updates
            if update.key == location.key
        }

    def _inspect(
        self, entry: Entry, pointer: Pointer, number: int, key: str, rejected: Receipt | None
    ) -> _Finding:
        found = self._list(entry, pointer, number, key, rejected)
        upload = entry.uploads.get(number)
        if upload is None or found.is_open or found.is_final:
            return found
        if upload in self.stuck.given_up:
            return found._replace(strays=(*found.strays, upload))
        # MinIO lists the drive of the server that responds, which may have missed the upload.
        if self._updates.list_parts(key, upload) is not None:
            return found._replace(is_open=True)
        # It may just have completed. And a server that was down for its abort still lists it.
        return self._list(entry, pointer, number, key, rejected)._replace(is_open=False)

    def _list(
        self, entry: Entry, pointer: Pointer, number: int, key: str, rejected: Receipt | None
    ) -> _Finding:
        # Uploads are listed first: one that completes in between must not pass for a lost one.
        # The listing also precedes the write, so it cannot include the upload of a later document.
        upload = entry.uploads.get(number)
        is_listed, strays = self._find_upload(key, upload)
        is_open = is_listed and upload not in self.stuck.given_up
        is_new_round = entry.record.round is not None and entry.record.round < number
        has_receipt = any(receipt.round == number for receipt in entry.receipts)
        if (is_new_round or is_open) and not has_receipt and rejected is None:
            return _Finding(None, False, is_open, strays)
        etag = self._stored_etag(key)
        if rejected is not None and rejected.etag == etag:
            # A second update under the same masks would reveal its difference from the first.
            return _Finding(rejected, pointer.roster is not None, is_open, strays)
        if etag is None or etag in pointer.unusable:
            return _Finding(None, False, is_open, strays)
        return _Finding(Receipt(number, etag), True, is_open, strays)

    def _find_upload(self, key: str, upload: str | None) -> tuple[bool, tuple[str, ...]]:
        """Return whether an upload is open, and the key's uploads that are certainly others."""
        listed = self._updates.list_uploads(key)
        if upload is not None and may_be_aliased(self._updates, key, upload, listed):
            return True, ()  # any strays are aborted once this upload or its round has ended
        return upload in listed, tuple(other for other in listed if other != upload)


def _with_cause(receipts: tuple[Receipt, ...]) -> dict[int, Receipt]:
    return {receipt.round: receipt for receipt in receipts if receipt.rejection}
