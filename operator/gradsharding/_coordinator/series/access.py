"""Connect the access of a series' members to its pointer and evaluations."""

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager

from gradsharding._coordinator.evaluation.keeper import EvaluationKeeper
from gradsharding._coordinator.members.delivery import Delivery
from gradsharding._coordinator.members.document_size import check_document_size
from gradsharding._coordinator.members.expiry import ExpiredMembers, expiry_warning
from gradsharding._coordinator.members.keeper import POLL_SECONDS, AccessKeeper, Issued
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.rounds.state.rejections import RoundRejections
from gradsharding._coordinator.series.pointer.writer import PointerWriter
from gradsharding._shared.parallel import read_both
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.clock import monotonic_for, store_clock
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, ResourceError
from gradsharding.errors.reason import WarningCode


class MemberServices:
    """Not thread-safe. Methods may raise StoreError, and ResourceError for a foreign pointer."""

    def __init__(
        self,
        series: SeriesSpec,
        updates: Bucket,
        output: Bucket,
        pointer: Bucket,
        clock: Callable[[], float] = time.time,
        *,
        fills_secrets: bool = False,
        check_keys: Callable[[], None] = lambda: None,
    ) -> None:
        self._monotonic = monotonic_for(clock)
        # A site keeps the invitation that expires last, so its time must not follow a wrong clock.
        clock = store_clock(pointer, clock)
        self._series = series
        self._output = output
        self._evaluations = EvaluationKeeper(series, pointer, clock)
        self._keeper = AccessKeeper(
            series,
            (updates, output, pointer),
            lambda: self._evaluations.open_models,
            clock,
            monotonic=self._monotonic,
            fills_secrets=fills_secrets,
            unscored=self._evaluations.unscored_by,
            deadlines=self._evaluations.deadlines,
            scored_since=lambda: self._evaluations.scored_since,
            check_keys=check_keys,
        )
        # Reading through the session's writer would defeat the condition of its next write.
        self._reader = PointerWriter(series, pointer)
        self._updates = updates
        self._due = 0.0

    def update(self, series: SeriesSpec) -> None:
        """Adopt a changed spec, and make the next ``renew`` apply it."""
        self._series = series
        self._keeper.update(series)
        self._evaluations.series = series
        self.request_renewal()

    def request_renewal(self, seconds: float = 0.0) -> None:
        """Make ``renew`` read the pointer and list the documents within this time. No requests."""
        self._keeper.request_pass(seconds)
        self._due = min(self._due, self._monotonic() + seconds)

    def pass_on(self, rejections: RoundRejections | None) -> None:
        """Make the next ``renew`` tell members what the collecting round rejects. No requests."""
        receipts = self._keeper.receipts
        if rejections is None or rejections == receipts.rejections:
            return
        known = () if receipts.rejections is None else receipts.rejections.updates
        if rejections.updates != known:
            self.request_renewal()
        receipts.rejections = rejections

    def check_size(self, model_bytes: int) -> None:
        """Raise ResourceError if invited members could not read their documents later on."""
        try:
            check_document_size(self._series, self._updates, model_bytes)
        except ResourceError:
            if self._keeper.has_invitations():  # members with credentials need no document
                raise

    def renew(self) -> float:
        """Renew, revoke and freeze if that is due, and return the seconds until it is due again."""
        if self._monotonic() >= self._due or self._keeper.has_new_key():
            with self.crediting_outages():
                needs_pass = self._keeper.is_due()
                may_freeze = needs_pass or self._evaluations.is_due()
            if may_freeze:
                self.freeze_evaluations()
            if needs_pass:
                self._keeper.renew(self._reader.stored)
            pointer = self._reader.stored
            delay = min(self._evaluations.delay(pointer), self._keeper.delay(pointer))
            self._due = self._monotonic() + delay
        return max(0.0, self._due - self._monotonic())

    def crediting_outages(self) -> AbstractContextManager[None]:
        """Extend the evaluations' deadlines while the enclosed request fails or hangs."""
        return self._evaluations.crediting_outages()

    def freeze_evaluations(self) -> None:
        """Freeze the evaluations that are complete or overdue, without waiting for ``renew``."""
        with self.crediting_outages():
            pointer = self._reader.read()
        self._evaluations.advance(pointer)

    def is_evaluation_left_behind(self, number: int | None) -> bool:
        """Return whether the record for which the ranking waits is followed by many closed ones."""
        return number is not None and self._evaluations.is_left_behind(number)

    def include_evaluation(self, number: int) -> None:
        """Make sure that the record for which the ranking waits is frozen in time."""
        self._evaluations.include(number)

    @property
    def awaited_evaluations(self) -> tuple[str, ...] | None:
        """The members whose evaluations are outstanding, or None once all are frozen."""
        return self._evaluations.awaited

    @property
    def expired(self) -> ExpiredMembers:
        """The members whose access has expired, as of the last renewal or pointer write."""
        return self._keeper.expired

    @property
    def with_secret(self) -> Collection[str]:
        """The members that this runner invites by itself."""
        return self._keeper.with_secret

    @property
    def deliveries(self) -> Mapping[str, Delivery]:
        """The invitations for their Secrets, as of the last renewal or pointer write."""
        return self._keeper.deliveries

    def snapshot(self) -> object:
        """Return a value that changes when ``renew`` has found something for a step. No requests."""
        pointer = self._reader.stored
        has_ended = pointer is not None and pointer.has_ended
        awaited = self.awaited_evaluations if has_ended else None
        return self.expired.names, self.warnings(), self._evaluations.closed, awaited

    def warnings(self) -> tuple[ModelWarning, ...]:
        """Report expired members, short-lived credentials and failed upkeep. No requests."""
        warnings = (*self._upkeep_warnings(), *self._keeper.credentials_warnings)
        if names := self.expired.names:
            warnings += (expiry_warning(names, self.with_secret),)
        return warnings

    def _upkeep_warnings(self) -> tuple[ModelWarning, ...]:
        """Report damaged or refused documents, and refused evaluations. No requests."""
        messages = []
        if failures := self._keeper.failures:
            names = sorted(failures)
            cause = failures[names[0]]
            messages.append(f"cannot update the access of {describe_members(names)}: {cause}")
        if (failure := self._evaluations.failure) is not None:
            messages.append(f"cannot record the members' evaluations: {failure}")
        return (ModelWarning(WarningCode.UPKEEP_FAILED, "; ".join(messages)),) if messages else ()

    def poll_seconds(self) -> float:
        """Return how long it may take a runner to find a new invitation."""
        return self._keeper.poll_seconds(self._reader.read())

    def has_invited(self, member: str) -> bool:
        """Check whether a member has an invitation from ``invite``, even an expired one."""
        return self._keeper.has_issued(member)

    def invite(
        self, member: str, lifetime: int, replaces: bool, *, is_insecure: bool | None = None
    ) -> Issued:
        """Issue an invitation that works at once; see ``AccessKeeper.invite``."""
        pointer = self._reader.read()
        self._check_size_for_invitation(pointer)
        self._evaluations.catch_up(pointer)
        return self._keeper.invite(member, pointer, lifetime, replaces, is_insecure=is_insecure)

    def _check_size_for_invitation(self, pointer: Pointer | None) -> None:
        series = self._series
        if pointer is not None and pointer.model is not None:
            check_document_size(series, self._updates, pointer.model.bytes)
        elif series.late_updates is not None and series.initial_model is not None:
            info = self._output.stat(series.initial_model)
            if info is not None:  # otherwise the first round makes this check
                check_document_size(series, self._updates, info.size)

    def note_deletion(self) -> None:
        """Make the next pointer abort the members' uploads, which no rerun will need. No requests."""
        self._keeper.is_deleted = True

    def write_pointer(self, stored: Pointer | None, new: Pointer, put: Callable[[], bool]) -> bool:
        """Call ``put`` to replace ``stored``, once the members have the URLs that ``new`` needs."""
        position = (new.round, new.model, new.best)
        is_unmoved = stored is not None and (stored.round, stored.model, stored.best) == position
        was_open = stored is not None and not stored.has_ended
        is_closing = new.state is SeriesState.AGGREGATING and is_unmoved and was_open
        keeps_documents = is_closing
        if not is_closing:
            # A runner that has fallen behind a rival must not set the documents back. The pointer's
            # condition would stop it too late, so the pointer is read again.
            latest, _ = read_both(self._reader.read, lambda: self._keeper.prepare(new))
            keeps_documents = latest != stored
        self._reader.expect(new)
        self.request_renewal(POLL_SECONDS)
        if keeps_documents:
            return put()
        if self._series.evaluators:
            self._evaluations.advance(new)  # or a backlog would list models that are scored
        else:
            self._evaluations.offer(new)
        if stored is None:
            # No member has a URL for the pointer yet, and none gets one before it exists.
            is_written = put()
            if is_written:
                self._keeper.announce(new)
                self.request_renewal()  # ``invite`` may have signed for no pointer meanwhile
            return is_written
        self._keeper.announce(new)
        self._due = min(self._due, self._monotonic() + self._keeper.delay(new))
        if new.has_ended:
            self.request_renewal()  # the end of the series may now depend on the evaluations
        return put()
