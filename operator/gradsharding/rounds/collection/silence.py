"""Decide whether only silent sites keep a round from its quorum. No I/O.

A site that sat out, or whose update was rejected, has reached the store. More time would not change
its response, so it is not silent.
"""

from dataclasses import dataclass

from gradsharding.api.sections import UpdatesSpec
from gradsharding.formats.names import is_piece
from gradsharding.reason import Blocker, Reason
from gradsharding.rounds.collection.collect import CHANGED_WHILE_READ
from gradsharding.rounds.collection.collected import Collected, Rejection
from gradsharding.rounds.collection.membership import RoundMembers, describe_members


@dataclass(frozen=True, slots=True)
class Silence:
    """The silent sites that could complete a quorum. A round without members knows no names."""

    names: tuple[str, ...] = ()

    def blocker(self, progress: str) -> Blocker:
        """Explain a renewed deadline, given the round's usual status message."""
        who = f"these members are silent: {describe_members(self.names)}"
        if not self.names:
            who = "too few sites have sent anything"
        message = (
            f"the round keeps its updates and has a new deadline, because {who}. Check the sites "
            f"and their route to the store, or set spec.onSilentMembers to Fail ({progress})"
        )
        return Blocker(Reason.MEMBERS_SILENT, message)


def find_silence(limits: UpdatesSpec, collected: Collected) -> Silence | None:
    """Return None if the round has its quorum, or could not get it from silent sites alone."""
    missing = limits.min_count - len(collected.accepted)
    if missing <= 0:
        return None
    answered = [entry.key for entry in collected.rejected if _is_response(entry, limits.prefix)]
    attendance = collected.attendance
    if attendance is not None:
        names = RoundMembers(attendance.awaited, (limits.prefix,)).without(answered)
        return Silence(names) if len(names) >= missing else None
    responses = len(collected.accepted) + len(answered)
    if limits.max_count is None:  # any number of sites may exist, but at least minCount do
        return Silence() if responses < limits.min_count else None
    return Silence() if limits.max_count - responses >= missing else None


def _is_response(rejection: Rejection, prefix: str) -> bool:
    """Exclude uploads that are unfinished, and late ones, which answer an earlier round."""
    is_unfinished = is_piece(rejection.key) or rejection.reason == CHANGED_WHILE_READ
    return rejection.key.startswith(prefix) and not is_unfinished
