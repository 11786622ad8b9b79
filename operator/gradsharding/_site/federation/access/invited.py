"""Access a series with an invitation, whose URLs the runner replaces in every round."""

from __future__ import annotations

import logging
import time
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from gradsharding._shared.documents.evaluation import evaluation_key
from gradsharding._shared.update_key import update_key
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.access.lost_completion import PresumedComplete
from gradsharding._site.federation.access.origins import delivered_origin
from gradsharding._site.federation.access.renewal import InvitationRenewal, MemberBucket
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.participation import UNREADABLE_ETAG, RoundCounts
from gradsharding._site.transport.objects.sending import Uploaded
from gradsharding.api.pointer import SeriesState
from gradsharding.errors import StoreRefused, StoreUnreachable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from gradsharding._shared.documents.invitation import Invitation, Receipt, UnscoredModel
    from gradsharding._shared.documents.urls import UpdateUrls
    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding._site.transport.connection.access import Access
    from gradsharding.api.pointer import Pointer

log = logging.getLogger("gradsharding.client")

_CONFIRMATION_SECONDS = 360.0
"""How long an upload waits for the runner to confirm a multipart upload that has ended.

The runner may take five minutes to notice that the store has removed one.
"""


class InvitedAccess(SeriesAccess):
    """The access of an invited member. Once it is revoked, every request raises MemberRemoved."""

    def __init__(
        self,
        invitation: Invitation,
        file: Path | None,
        state_dir: Path | None,
        last_wait: LastWait,
        roster: str | None,
        allowed_origins: Iterable[str],
    ) -> None:
        self._renewal = InvitationRenewal(invitation, file, state_dir, roster, allowed_origins)
        self._last_pointer: Pointer | None = None
        # The access document names the pointer's bucket and key.
        super().__init__(MemberBucket(self._renewal, ""), "", invitation.member, last_wait)
        self.identity = (delivered_origin(invitation), invitation.series, invitation.member)

    def read_pointer(self, until: float = inf) -> Pointer | None:
        """Read the pointer, and the access document if it may have changed with it."""
        try:
            return self._read_with_document(until)
        finally:
            self._renewal.report(self._last_wait.tell)

    def _read_with_document(self, until: float) -> Pointer | None:
        renewal = self._renewal
        renewal.refresh(until, force=renewal.pointer is None)
        location = renewal.pointer
        if location is None:
            return None
        self.store = self.store.other(location.bucket)
        self.pointer_key = location.key
        pointer = super().read_pointer(until)
        if pointer is None:
            self._last_pointer = None
            return None
        lacks_urls = not self.covers(pointer) and not pointer.rests(self.client)
        # A retried round has the same keys as before, but may have another multipart upload.
        # The two reads cannot overlap: only a document that is read after the pointer is as new.
        if pointer != self._last_pointer or lacks_urls:
            renewal.refresh_urls(until)
        self._last_pointer = pointer
        return pointer if pointer.withheld is None else replace(pointer, unusable=renewal.unusable)

    def check_membership(self, until: float) -> None:
        """Raise MemberRemoved if the access document says so. It is read only if that is due."""
        self._renewal.refresh(until)

    def covers(self, pointer: Pointer) -> bool:
        """Check whether the URLs are for this pointer. Documents are written before pointers."""
        model = pointer.model
        if model is not None and (model.bucket, model.key) not in self._renewal.index.reads:
            return False
        if self.is_evaluator(pointer):
            return self._covers_evaluation(pointer)
        return pointer.state is not SeriesState.COLLECTING or self._urls_for(pointer) is not None

    def _covers_evaluation(self, pointer: Pointer) -> bool:
        if pointer.evaluation is None:
            return True
        location = (self.store.bucket, evaluation_key(pointer.evaluation, self.client))
        return location in self._renewal.index.updates

    def backlog(self) -> tuple[UnscoredModel, ...]:
        """Return the access document's list of unscored models."""
        return self._renewal.backlog

    def scores_due(self, model_key: str) -> int | None:
        """Return the access document's deadline for a model, if it has one."""
        return self._renewal.scores_due.get(model_key)

    def receipt(self, number: int) -> Receipt | None:
        """Return the access document's receipt for a round, if it has one."""
        receipts = self._renewal.receipts
        return next((receipt for receipt in receipts if receipt.round == number), None)

    def refresh_urls(self, until: float) -> None:
        """Reread the access document."""
        self._renewal.refresh_urls(until)

    def status_keys(self) -> dict[str, str]:
        """Return those in the access document."""
        return {notice.key: notice.bucket for notice in self._renewal.index.urls.status}

    def require_open(self, pointer: Pointer) -> Pointer:
        """Also raise TooLate if the runner has withdrawn the round's URLs."""
        latest = super().require_open(pointer)
        if self._urls_for(pointer) is None:
            raise TooLate(f"round {pointer.round} is closing: wait for the next round")
        return latest

    def explain_refusal(self, pointer: Pointer) -> None:
        """Raise TooLate if the round has closed, since the runner then withdraws its URLs."""
        self.require_open(pointer)

    def store_update(
        self, pointer: Pointer, send: Callable[[Access], Uploaded], *, replaces: bool
    ) -> Uploaded | None:
        """Run ``send``, and again whenever the runner issues another upload or other parts."""
        if self._is_confirmed(pointer, replaces=replaces):
            self._renewal.refresh(force=True)  # the update may have been deleted since
        completed: str | None = None
        while not self._is_confirmed(pointer, replaces=replaces):
            upload = self._upload_id(pointer)
            parts = self._part_count(pointer)
            started = time.monotonic()
            try:
                return super().store_update(pointer, send, replaces=replaces)
            except PresumedComplete:
                completed = upload
                self._renewal.refresh(force=True)
                current = self._upload_id(pointer)
                # A replacement tries one PUT: only its ETag tells it from the rejected update.
                if current is None or (current == completed and not replaces):
                    return self._check_delivery(pointer, replaces=replaces)
            except StoreRefused as error:
                if upload is None or error.code == "KeyExists":
                    raise
                if error.code == "NoSuchUpload" and upload == completed:
                    return self._check_delivery(pointer, replaces=replaces)
                self.estimate.record_unfinished_upload(started)
                if error.code == "NoSuchUpload":
                    try:
                        self._await_runner(pointer, upload, replaces=replaces)
                    except TooLate:
                        self._require_counted(pointer)
                        return None
                    continue
                self._reread(pointer)
                if (self._upload_id(pointer), self._part_count(pointer)) == (upload, parts):
                    raise
        return None

    def close(self) -> None:
        """Stop the thread that renews the invitation."""
        self._renewal.close()

    def _check_delivery(self, pointer: Pointer, *, replaces: bool) -> Uploaded | None:
        """Find out whether an upload was completed or aborted, and return as ``store_update`` does.

        Raises TooLate if the round has closed, unless its result includes the update.
        """
        if pointer.roster is not None:
            return None  # the site's next step is to look for itself in the list of survivors
        if self._is_confirmed(pointer, replaces=replaces):
            return None
        try:
            self.require_open(pointer)
        except TooLate:
            self._await_result(pointer)
            self._require_counted(pointer)
            return None
        self._last_wait.warn_once(
            f"it is unknown whether the update for round {pointer.round} has arrived, because "
            "the store's last response was lost: the round's result will show it"
        )
        key = update_key(pointer.prefix, self.client)
        return Uploaded(key, 0, UNREADABLE_ETAG, 0, unconfirmed=True)

    def _await_result(self, pointer: Pointer) -> None:
        """Wait for a closed round to end, since this very update may have closed it."""
        log.info("round %d: waiting for the result to confirm the update", pointer.round)
        until = time.monotonic() + _CONFIRMATION_SECONDS
        while time.monotonic() < until:
            latest = self.read_pointer()
            if latest is None or latest.has_ended or latest.round != pointer.round:
                return
            if latest.collects(pointer.round) and self._urls_for(pointer) is not None:
                return  # the round has reopened, and may be waiting for this site
            time.sleep(self._last_wait.poll_seconds)

    def _require_counted(self, pointer: Pointer) -> None:
        """Raise TooLate unless a manifest lists the site's update for a round that has closed."""
        counts = RoundCounts(self.client, self.manifests)
        counts.observe(pointer, self.store)
        counts.record_upload(pointer)
        if self._last_pointer is not None:
            counts.observe(self._last_pointer, self.store)
        if counts.used:
            return
        outcome = "without confirming this site's update, which may have counted"
        if counts.left_out:
            outcome = "without using this site's update"
        raise TooLate(
            f"round {pointer.round} has closed {outcome}: wait for the next round"
        ) from None

    def _await_runner(self, pointer: Pointer, ended: str, *, replaces: bool) -> None:
        """Wait until the runner confirms the update of an ended upload, or issues another upload.

        The store reports a completed upload just like one that it has discarded, and a member
        cannot read its update. Only the runner can tell. Raises TooLate if the round closes first.
        """
        log.info("round %d: the multipart upload has ended; waiting for the runner", pointer.round)
        until = time.monotonic() + _CONFIRMATION_SECONDS
        while not self._has_runner_responded(pointer, ended, replaces=replaces):
            if time.monotonic() >= until:
                raise StoreUnreachable(
                    f"The multipart upload for round {pointer.round} has ended, and the "
                    "coordinator has neither confirmed the update nor issued another upload: check "
                    "that the series is running, then upload again."
                )
            time.sleep(self._last_wait.poll_seconds)

    def _has_runner_responded(self, pointer: Pointer, ended: str, *, replaces: bool) -> bool:
        self._renewal.refresh(force=True)
        # The receipt comes first, because this very update may have closed the round.
        if self._is_confirmed(pointer, replaces=replaces):
            return True
        self.require_open(pointer)
        return self._upload_id(pointer) != ended

    def _reread(self, pointer: Pointer) -> None:
        self._renewal.refresh(force=True)
        self.require_open(pointer)

    def _is_confirmed(self, pointer: Pointer, *, replaces: bool) -> bool:
        receipt = self.receipt(pointer.round)
        if receipt is None:
            return False
        is_unusable = bool(receipt.rejection) or receipt.etag in pointer.unusable
        return not (replaces and is_unusable)

    def _urls_for(self, pointer: Pointer) -> UpdateUrls | None:
        location = (pointer.bucket, update_key(pointer.prefix, self.client))
        return self._renewal.index.updates.get(location)

    def _part_count(self, pointer: Pointer) -> int:
        urls = self._urls_for(pointer)
        if urls is None or urls.multipart is None:
            return 0
        return len(urls.multipart.parts)

    def _upload_id(self, pointer: Pointer) -> str | None:
        urls = self._urls_for(pointer)
        if urls is None or urls.multipart is None:
            return None
        return urls.multipart.upload_id
