"""Apply a list of members to a round's updates: whose count, and who has not delivered. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from gradsharding._coordinator.rounds.reading.candidates import Candidate
from gradsharding._coordinator.rounds.reading.collected import (
    Attendance,
    Collected,
    Rejection,
    Update,
)
from gradsharding._coordinator.rounds.reading.status_notices import find_notices
from gradsharding._shared.documents.keys import prefix_of
from gradsharding._shared.store import ObjectInfo
from gradsharding._shared.text import abbreviate, format_count
from gradsharding.api.members import Member
from gradsharding.errors.reason.rejection_code import NOT_A_MEMBER, RejectionCode
from gradsharding.formats import quoted
from gradsharding.formats.names import member_of

_MAX_NAMED = 10


@dataclass(frozen=True)
class RoundMembers:
    """The names of the members, in the spec's order, and the prefixes, oldest first."""

    names: tuple[str, ...]
    prefixes: tuple[str, ...]

    @staticmethod
    def of(members: Sequence[Member] | None, *prefixes: str) -> RoundMembers | None:
        """Return the membership of a round, or None if anyone's update counts."""
        return (
            None
            if members is None
            else RoundMembers(tuple(member.name for member in members), prefixes)
        )

    @cached_property
    def _known(self) -> frozenset[str]:
        return frozenset(self.names)

    def _name(self, key: str) -> str:
        return member_of(key, prefix_of(key, self.prefixes))

    def includes(self, key: str) -> bool:
        """Return whether a key belongs to a member."""
        return self._name(key) in self._known

    def screen(
        self, candidates: Sequence[Candidate], rejected: Sequence[Rejection]
    ) -> tuple[list[Candidate], list[Rejection]]:
        """Reject by name whatever non-members uploaded, so that their headers are never read."""
        listed: list[Candidate | Rejection] = [*candidates, *rejected]
        outsiders = [
            Rejection(
                upload.key,
                upload.etag,
                f"{quoted(self._name(upload.key))} {NOT_A_MEMBER}",
                code=RejectionCode.NOT_A_MEMBER,
            )
            for upload in listed
            if not self.includes(upload.key)
        ]
        return (
            [candidate for candidate in candidates if self.includes(candidate.key)],
            [rejection for rejection in rejected if self.includes(rejection.key)] + outsiders,
        )

    def newest(self, inspected: Sequence[Update | Rejection]) -> list[Update | Rejection]:
        """Leave out the updates of a member that has a valid one for a later round.

        They are not rejected, because they may still count if the newer one turns out unusable.
        """
        ranks = {prefix: rank for rank, prefix in enumerate(self.prefixes)}
        ranked = [
            (ranks[prefix_of(update.key, ranks)], self._name(update.key), update)
            for update in inspected
        ]
        latest = dict(
            sorted((name, rank) for rank, name, update in ranked if isinstance(update, Update))
        )
        return [update for rank, name, update in ranked if rank >= latest.get(name, 0)]

    def one_each(self, inspected: Iterable[Update | Rejection]) -> list[Update | Rejection]:
        """Reject all but each member's first valid update, so that nobody weighs or votes twice."""
        first: dict[str, str] = {}
        kept: list[Update | Rejection] = []
        for update in inspected:
            name = self._name(update.key)
            if isinstance(update, Update) and first.setdefault(name, update.key) != update.key:
                reason = (
                    f"member {name} has another update, {quoted(first[name])}, and counts only "
                    "once: delete one of them"
                )
                kept.append(Rejection(update.key, update.etag, reason))
            else:
                kept.append(update)
        return kept

    def without(self, keys: Iterable[str]) -> tuple[str, ...]:
        """Return the members to whom none of the keys belongs."""
        found = set(map(self._name, keys))
        return tuple(name for name in self.names if name not in found)

    def attendance(self, collected: Collected, listing: Mapping[str, ObjectInfo]) -> Attendance:
        """Determine who has not delivered. ``listing`` has the objects of the round's own prefix."""
        accepted = [entry.update.key for entry in collected.accepted]
        absent = self.without([*accepted, *(rejection.key for rejection in collected.rejected)])
        with_notice = {self._name(notice.key) for notice in collected.notices}
        sitting_out = tuple(name for name in self.without(accepted) if name in with_notice)
        awaited = self.without(collected.responses)
        reported = find_notices(absent, self.prefixes[-1], listing)
        return Attendance(self.names, awaited, absent, sitting_out, reported)


def describe_members(names: Sequence[str]) -> str:
    """List names for a message, as ``north, south``, and only count those beyond the first ten."""
    return abbreviate(names, _MAX_NAMED)


def too_few_members(count: int, min_count: int) -> str | None:
    """Explain that a round cannot reach its quorum with this many members, or return None."""
    if count >= min_count:
        return None
    return (
        f"spec.members lists {format_count(count, 'member')}, but minCount is {min_count}: add "
        "members, or lower minCount for a later round"
    )
