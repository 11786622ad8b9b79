"""Decide when each phase of a secure round closes, and with whom."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.secure import SecurePlan
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.rounds.checks.silence import Silence
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.reading.collected import Collected, Rejection
from gradsharding._coordinator.rounds.secure.board import Board, Message
from gradsharding._coordinator.rounds.secure.phase_status import Attendees, waiting_step
from gradsharding._coordinator.rounds.state import step
from gradsharding._coordinator.rounds.state.timing import ListingCadence, Timing
from gradsharding._shared.secure.phases import Phase, ProtocolError, message_key, notice_key
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._shared.store.arrivals import Arrivals
from gradsharding.api.members import Member
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ObjectGone, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import OVERWRITTEN
from gradsharding.formats.names import member_of

OTHER_CONTEXT = "it was masked for another model, config or tensor selection than most updates"
NOT_A_SURVIVOR = "it was late, invalid or masked for another model when the survivors were fixed"

AGE_RATIO = 10
"""Sites answer at once unless they train, so the delay is at most the phase's age divided by this."""


class Poll(NamedTuple):
    """The circumstances of one listing. Times are in Unix seconds."""

    layout: TensorLayout
    members: tuple[Member, ...]
    begun: float
    """Before the listing, which has every message that was written until then."""
    deadline: float
    """The collection deadline, which outages postpone."""
    has_new_members: Callable[[], bool]
    renew: Callable[[], float] | None = None
    """Moves the deadline and returns it. None unless the series waits for silent members."""


class SecureCollection:
    """The five phases of one round. ``collected`` has the updates of the last listing."""

    def __init__(
        self,
        spec: RoundSpec,
        bucket: Bucket,
        collector: Collector,
        clock: Callable[[], float],
        monotonic: Callable[[], float],
        timing: Timing,
        max_listed: int,
    ) -> None:
        assert spec.secure is not None
        self._limits = spec.updates
        self._prefix = spec.updates.prefix
        self._roster = spec.secure.roster
        self._collector = collector
        self._clock = clock
        self._monotonic = monotonic
        self._timing = timing
        self._cadence = ListingCadence(timing.in_series())
        self._opened: dict[Phase, float] = {}
        """In Unix seconds, because the end of a phase is compared with the stored deadline."""
        self._list = partial(bucket.list, self._prefix, max_listed)
        self._awaited: list[dict[str, str | None]] = []
        """For each awaited site, the keys of its message and notice, with any unusable ETags."""
        self._arrivals = Arrivals(bucket)
        self._usable = 0
        self._opened_last = -inf
        """When the phase that the round waits for opened, on the monotonic clock."""
        self.peek_delay = inf
        """Seconds until the next ``peek`` is due."""
        self._problems: dict[tuple[str, str], str] = {}
        self.board = Board(bucket, self._prefix, spec.secure)
        self.collected: Collected | None = None
        self.silence: Silence | None = None
        """The members that the last listing found silent, if the round waits for them."""

    def postpone(self, seconds: float) -> None:
        """Extend the open phase by a time in which no site could write."""
        self._opened = {phase: opened + seconds for phase, opened in self._opened.items()}

    def restart(self) -> None:
        """Give the open phase its full time again, after a suspension or without a runner."""
        self._opened.clear()

    def is_before_training(self) -> bool:
        """Return whether the sites still need the runner before they can train. One listing."""
        with suppress(ObjectGone, RoundFailed):  # ``advance`` meets and handles the same error
            self.board.adopt({info.key: info for info in self._list()})
        return self.board.transcript.phase in (Phase.KEYS, Phase.SHARES)

    def peek(self) -> bool:
        """Return whether to reconcile now. Raises StoreError.

        Many sites answer just after a phase has opened, so a listing then waits for the last one.
        """
        begun = self._monotonic()
        if begun - self._opened_last >= AGE_RATIO * self._timing.shortest:
            has_arrival = self._arrivals.check_next(self._awaited)
            self._schedule_peek(self._monotonic() - begun)
            return has_arrival
        etags = {info.key: info.etag for info in self._list()}
        self._schedule_peek(self._monotonic() - begun)
        return all(
            any(etags.get(key) != etag for key, etag in known.items()) for known in self._awaited
        )

    def _known_etags(
        self, phase: Phase, name: str, listing: Mapping[str, ObjectInfo]
    ) -> dict[str, str | None]:
        keys = (message_key(self._prefix, phase, name), notice_key(self._prefix, name))
        return {key: listing[key].etag if key in listing else None for key in keys}

    def _schedule_peek(self, took: float) -> None:
        time = self._monotonic()
        timing = self._timing
        quick = max(timing.phase_poll, took, (time - self._opened_last) / AGE_RATIO)
        usual = self._cadence.after(
            self._awaited, now=time, took=took, left=inf, updates=self._usable, ignored=0
        )
        self.peek_delay = min(quick, usual) if self._awaited else inf

    def advance(self, listing: Mapping[str, ObjectInfo], poll: Poll) -> step.Step | SecurePlan:
        """Wait for the open phase or close it. After the last, return what unmasks the sum.

        Raises RoundFailed or StoreError.
        """
        self.silence = None
        transcript = self.board.transcript
        try:
            self.board.adopt(listing)
            # A survivor's masks are in the other updates, so it stays even if it was removed.
            current = {member.name for member in poll.members}
            names = [
                name
                for name in self._roster.names
                if name in current or name in transcript.survivors
            ]
            found = self._collector.collect(poll.layout, list(map(Member, names)), listing.values())
            self.collected = found
            if transcript.survivors:
                self._keep_survivors(found, listing)
            if (phase := transcript.phase) is not None:
                attendees = self._attendees(phase, found, listing, current)
                self._awaited = [
                    self._known_etags(phase, name, listing) for name in attendees.awaited
                ]
                return self._wait_or_close(attendees, poll)
            roster = self._roster
            absent = dict(self.board.absent)
            return SecurePlan(transcript.streams(), roster.range, roster.total_weight, absent)
        except ObjectGone:
            return step.Step(step.RoundPhase.COLLECTING)
        except ProtocolError as error:
            raise RoundFailed(Reason.PROTOCOL_FAILED, str(error)) from None

    def _attendees(
        self, phase: Phase, found: Collected, listing: Mapping[str, ObjectInfo], current: set[str]
    ) -> Attendees:
        is_fixed = bool(self.board.transcript.survivors)
        everyone = self.board.transcript.expected
        keys = {
            name: message_key(self._prefix, phase, name)
            for name in everyone
            if is_fixed or name in current
        }
        if phase is Phase.UPDATE:
            written, usable = self._updates(found, listing)
            problems = (
                f"{rejection.key!r}: {rejection.reason}"
                for rejection in (self.collected or found).rejected
            )
        else:
            written = self.board.messages(
                {name: listing[key] for name, key in keys.items() if key in listing}
            )
            usable = {name: message for name, message in written.items() if not message.problem}
            problems = (
                f"{message.key!r}: {message.problem}"
                for message in written.values()
                if message.problem
            )
        # A site masks only once, so one with another context is not awaited either.
        missing = [
            name
            for name in keys
            if name in current and (name not in written or written[name].problem)
        ]
        # A notice only ends the wait, so a stored message or update counts regardless.
        left = self.board.left(missing, listing)
        awaited = tuple(name for name in missing if name not in left)
        # With fewer than minCount in an early phase, sites would train for nothing.
        needed = max(self._roster.threshold, 0 if is_fixed else self._limits.min_count)
        silent = tuple(name for name in awaited if name not in written)
        return Attendees(phase, usable, awaited, left, needed, next(problems, ""), silent)

    def _updates(
        self, found: Collected, listing: Mapping[str, ObjectInfo]
    ) -> tuple[dict[str, Message], dict[str, Message]]:
        """Return the statements of valid headers by member, and those of the commonest context."""
        written = {}
        for accepted in found.accepted:
            name = member_of(accepted.update.key, self._prefix)
            statement = accepted.update.masked or ""
            written[name] = self.board.check(name, listing[accepted.update.key], statement.encode)
        contexts = Counter(message.context for message in written.values() if not message.problem)
        common = max(contexts, key=contexts.__getitem__, default=None)
        usable = {
            sender: message
            for sender, message in written.items()
            if not message.problem and message.context == common
        }
        self._problems = {
            (message.key, message.etag): message.problem or OTHER_CONTEXT
            for name, message in written.items()
            if name not in usable
        }
        self._reject_others(found, usable.keys())
        return written, usable

    def _keep_survivors(self, found: Collected, listing: Mapping[str, ObjectInfo]) -> None:
        """Ignore late uploads. Raises RoundFailed if the update of a survivor is lost."""
        survivors = self.board.transcript.survivors
        rejected = {
            rejection.key: f"is no longer valid ({rejection.reason})"
            for rejection in found.rejected
        }
        for name, etag in survivors.items():
            why = rejected.get(key := message_key(self._prefix, Phase.UPDATE, name))
            if key not in listing or listing[key].etag != etag:
                why = OVERWRITTEN if key in listing else "was removed during the round"
            if why is not None:
                message = f"{key} {why}, and the other updates' masks do not cancel without it"
                raise RoundFailed(Reason.INVALID_UPDATE, message)
        self._reject_others(found, survivors.keys())

    def _reject_others(self, found: Collected, names: Collection[str]) -> None:
        kept = []
        rejected = list(found.rejected)
        for accepted in found.accepted:
            version = accepted.update.key, accepted.update.etag
            if member_of(accepted.update.key, self._prefix) in names:
                kept.append(accepted)
            else:
                rejected.append(Rejection(*version, self._problems.get(version, NOT_A_SURVIVOR)))
        rejected.sort(key=lambda rejection: rejection.key)
        self.collected = replace(found, accepted=tuple(kept), rejected=tuple(rejected))

    def _end_of_keys(self, attendees: Attendees, poll: Poll) -> float:
        """Return when the first phase ends, after renewing the deadline for silent members.

        No later phase waits for them: a site that has lost its secrets can never answer.
        """
        training = self._limits.deadline_seconds / 2
        until = poll.deadline - training
        missing = attendees.needed - len(attendees.usable)
        if missing <= 0:
            return until
        if poll.renew is None or len(attendees.silent) < missing:
            return poll.deadline
        self.silence = Silence(attendees.silent)
        # Renewing only at the deadline would leave sites that return late no time to train.
        return until if poll.begun < until else poll.renew() - training

    def _wait_or_close(self, attendees: Attendees, poll: Poll) -> step.Step:
        assert self.collected is not None
        phase = attendees.phase
        time = self._clock()
        timing = self._timing
        opened = self._opened.setdefault(phase, time)
        seconds = self._limits.deadline_seconds
        until = opened + min(max(seconds / 4, timing.shortest_phase), timing.longest_phase)
        has_quorum = len(attendees.usable) >= attendees.needed
        if phase is Phase.KEYS:
            until = self._end_of_keys(attendees, poll)
        elif phase is Phase.UPDATE:
            until = max(until, poll.deadline)
        elif phase is Phase.SHARES and attendees.left and not has_quorum:
            # Or a site that leaves every round at once would use up the series in minutes.
            until = max(until, poll.deadline)
        # Without a quorum, a removed member may still be added again.
        if poll.begun < until and (attendees.awaited or not has_quorum):
            left = max(0.0, until - time)
            age = time - opened
            delay = min(timing.listing_pause(age), left)
            self._usable = len(attendees.usable)
            self._opened_last = self._monotonic() - age
            self._schedule_peek(time - poll.begun)
            return waiting_step(attendees, self.collected, until, delay)
        if not has_quorum:
            absent = tuple(
                name for name in self.board.transcript.expected if name not in attendees.usable
            )
            self.board.absent[phase.value] = absent
            missing = [name for name in self._roster.names if name not in attendees.usable]
            why = attendees.rejection and f"; first rejection: {attendees.rejection}"
            raise RoundFailed(
                Reason.QUORUM_NOT_MET,
                f"{len(attendees.usable)} of {len(self._roster.names)} members completed the {phase} "
                f"phase of secure aggregation, need at least {attendees.needed}; absent: "
                f"{describe_members(missing)}{why}",
            )
        if not poll.has_new_members():  # one that was removed during the listing must not count
            self.board.publish(phase, attendees.usable)
        message = (
            f"secure aggregation: closing the {phase} phase with {len(attendees.usable)} members"
        )
        return step.Step(step.RoundPhase.COLLECTING, message=message)
