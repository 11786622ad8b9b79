"""Decide whether only silent sites keep a round from its quorum. No I/O.

A site that sat out, or whose update was rejected, has reached the store. More time would not change
its response, so it is not silent.

While fewer than ``minCount`` sites have responded, an outage that the runner cannot see may be the
cause, so the wait has no limit. Once that many have, the sites that are present could fill the next
round's quorum. A member that has left for good must not keep them idle, so the wait is limited.
If rounds keep being skipped, the present sites evidently fill no quorum, so the limit grows.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from gradsharding._coordinator.rounds.checks.membership import RoundMembers, describe_members
from gradsharding._coordinator.rounds.reading.collected import Collected, Rejection
from gradsharding._shared.secure.roster import MIN_MEMBERS
from gradsharding.api.members import Member
from gradsharding.api.sections import UpdatesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.blocker import Blocker
from gradsharding.errors.reason.rejection_code import RejectionCode
from gradsharding.formats.names import is_piece

_FIRST_LIMIT = 3
_MAX_DOUBLINGS = 5
"""Low, because rounds that were skipped for other failures count too."""


@dataclass(frozen=True, slots=True)
class Silence:
    """The silent sites that could complete a quorum. A round without members knows no names."""

    names: tuple[str, ...] = ()
    is_limited: bool = False
    """Whether enough sites for a quorum have responded, although not all with a usable update."""
    remedy: str = "lower minCount"
    """The edit that lets the series go on without the silent sites."""
    ended: tuple[str, ...] = ()
    """Those of ``names`` that have reported their end, so their route to the store works."""

    def blocker(self, progress: str, renewals_left: int) -> Blocker:
        """Explain a renewed deadline, given the round's usual status message."""
        who = f"these members are silent: {describe_members(self.names)}"
        if not self.names:
            who = "too few sites have sent anything"
        limit = ""
        if self.is_limited:
            left = f"renewals left: {renewals_left}"
            limit = f"Enough sites for a later round have responded ({left}). "
        message = (
            f"the round keeps its updates and has a new deadline, because {who}. {limit}"
            f"{self._advice()} If they have left, {self.remedy}. To give the round up, set "
            f"spec.onSilentMembers to Fail ({progress})"
        )
        return Blocker(Reason.MEMBERS_SILENT, message)

    def _advice(self) -> str:
        if not self.names:
            return "Check the sites and their route to the store."
        # An exit is reported only to the first round that misses the site.
        unless = "unless `gradsharding report` shows that they exited earlier"
        if not self.ended:
            return f"Check the sites and, {unless}, their route to the store."
        advice = f"Ask these sites to start again: {describe_members(self.ended)}."
        if len(self.ended) < len(self.names):
            advice += f" Check the others and, {unless}, their route to the store."
        return advice


def renewal_limit(spec: RoundSpec) -> int:
    """Return the number of deadlines that a limited wait may add to a round."""
    return _FIRST_LIMIT << min(spec.skipped_before, _MAX_DOUBLINGS)


def find_silence(limits: UpdatesSpec, collected: Collected) -> Silence | None:
    """Return None if the round has its quorum, or could not get it from silent sites alone."""
    missing = limits.min_count - len(collected.accepted)
    if missing <= 0:
        return None
    finished = [entry.key for entry in collected.rejected if _is_finished(entry)]
    # A rejected late update shows that its site is present, but the site may still send a new one.
    answered = [key for key in finished if key.startswith(limits.prefix)]
    attendance = collected.attendance
    if attendance is not None:
        prefixes = tuple(collected.lateness) or (limits.prefix,)
        awaited = RoundMembers(attendance.awaited, prefixes)
        names = awaited.without(answered)
        present = len(attendance.members) - len(awaited.without(finished))
        if len(names) < missing:
            return None
        reported = attendance.reported
        ended = tuple(name for name in reported if reported[name].state.has_ended)
        return Silence(names, present >= limits.min_count, ended=ended)
    responses = len(collected.accepted) + len(answered)
    if limits.max_count is None:  # any number of sites may exist, but at least minCount do
        return Silence() if responses < limits.min_count else None
    if limits.max_count - responses < missing:
        return None
    return Silence(is_limited=responses >= limits.min_count)


def secure_silence(
    spec: RoundSpec, members: Sequence[Member], silence: Silence | None
) -> Silence | None:
    """Limit the wait for a secure round's keys, if enough ``members`` of its roster responded."""
    if silence is None or spec.secure is None:
        return silence
    invited = {member.name for member in members}.intersection(spec.secure.roster.names)
    present = invited.difference(silence.names)
    silence = replace(silence, is_limited=len(present) >= spec.least_updates)
    threshold = spec.secure.roster.threshold
    if threshold < spec.updates.min_count and len(present) >= threshold:
        return silence  # only minCount is too high, and lowering it keeps the roster
    return replace(silence, remedy=_roster_remedy(len(members) - len(silence.names)))


def _roster_remedy(remaining: int) -> str:
    edit = "remove them from spec.members, and lower a minCount or threshold that the rest miss"
    if remaining < MIN_MEMBERS:
        edit = f"replace them in spec.members, which needs at least {MIN_MEMBERS} entries"
    return f"{edit}; all sites must then pin the new roster"


def _is_finished(rejection: Rejection) -> bool:
    return not is_piece(rejection.key) and rejection.code is not RejectionCode.CHANGED_WHILE_READ
