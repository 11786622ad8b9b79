"""Describe a round that is waiting for updates. No I/O."""

from dataclasses import replace
from datetime import UTC, datetime

from gradsharding._coordinator.rounds.checks.membership import (
    RoundMembers,
    describe_members,
    too_few_members,
)
from gradsharding._coordinator.rounds.reading.candidates import conversion_hint, describe_ignored
from gradsharding._coordinator.rounds.reading.collected import Collected, describe_awaited
from gradsharding._coordinator.rounds.reading.status_notices import describe_notices
from gradsharding._coordinator.rounds.state.rejections import MAX_CAUSE_CHARACTERS, RejectedUpdate
from gradsharding._coordinator.rounds.state.step import Counts, RoundPhase, Step
from gradsharding.api.sections import UpdatesSpec
from gradsharding.errors.reason.rejection_code import REPLACE_ADVICE, RejectionCode
from gradsharding.formats.names import is_piece


def waiting_step(
    limits: UpdatesSpec, collected: Collected, awaited: list[str], until: float, delay: float
) -> Step:
    """Build the step of a round without a quorum. Its message changes only with the listing.

    ``awaited`` has the keys of updates that must be replaced, and ``until`` is the deadline.
    """
    accepted = len(collected.accepted)
    rejected = len(collected.faulty)
    wanted = limits.max_count or f"at least {limits.min_count}"
    attendance = collected.attendance
    names = tuple[str, ...]()
    shortage = None
    if attendance is not None:
        shortage = too_few_members(len(attendance.members), limits.min_count)
        wanted = wanted if shortage else len(attendance.members)
        usable = set(collected.responses).difference(awaited)
        names = RoundMembers(attendance.members, (*collected.lateness, limits.prefix)).without(
            usable
        )
    message = f"received {accepted} of {wanted} updates"
    if rejected:
        message += f", {rejected} rejected"
    if skipping := sum(notice.key not in awaited for notice in collected.notices):
        message += f", {skipping} skipping the round"
    if names:
        message += f"; waiting for {describe_members(names)}"
    reported = attendance.reported if attendance else {}
    if reported:
        message += f"; last reported: {describe_notices(reported)}"
    if shortage:
        message += f"; {shortage}"
    # Show the end time: a countdown would change the status on every reconciliation.
    message += f"; collection ends at {datetime.fromtimestamp(until, UTC):%Y-%m-%dT%H:%M:%SZ}"
    if collected.disagreement is not None:
        message += f"; {collected.disagreement}"
    if collected.ignored:
        message += f"; ignored: {describe_ignored(collected.ignored)}"
    if collected.convertible:
        message += f"; {conversion_hint(collected.convertible)}"
    if awaited:
        message += f"; {describe_awaited(awaited)}"
    rejection = _first_rejection(collected)
    if rejection:
        message += f"; first rejection: {rejection}"
    found = collected.found - len(collected.notices)
    counts = Counts(found, accepted, rejected, ignored=sum(collected.ignored.values()))
    return Step(
        RoundPhase.COLLECTING,
        delay,
        message,
        counts,
        until=until,
        rejection=rejection,
        awaited=names,
        rejections=member_rejections(collected),
    )


def member_rejections(collected: Collected) -> tuple[RejectedUpdate, ...]:
    """List the rejected updates of members, each with the cause that its member may read.

    Notices are included, so that a site which restarts with data may replace its notice.
    """
    if collected.attendance is None:
        return ()
    updates = []
    for rejection in collected.rejected:
        if is_piece(rejection.key) or rejection.code is RejectionCode.NOT_A_MEMBER:
            continue
        cause = rejection.own_reason or rejection.reason
        updates.append(RejectedUpdate(rejection.key, rejection.etag, cause[:MAX_CAUSE_CHARACTERS]))
    return tuple(updates)


def listing_state(collected: Collected) -> object:
    """Return a comparable snapshot of the updates, to detect changes."""
    accepted = [(found.update.key, found.update.etag) for found in collected.accepted]
    rejected = [(found.key, found.etag) for found in collected.rejected]
    # A status notice must not make the round poll more quickly, as an update does.
    attendance = collected.attendance and replace(collected.attendance, reported={})
    return accepted, rejected, attendance


def _first_rejection(collected: Collected) -> str:
    """Describe the first rejected update with its cause and fix, or return "".

    Files without their index come last, because their upload is usually still in progress.
    Those of non-members come next to last, because the round does not wait for them.
    """
    if not collected.faulty:
        return ""
    first = min(
        collected.faulty,
        key=lambda rejection: (
            is_piece(rejection.key),
            rejection.code is RejectionCode.NOT_A_MEMBER,
        ),
    )
    cause = f"{first.key!r}: {first.reason}"
    if is_piece(first.key) or first.code in (RejectionCode.NOT_A_MEMBER, RejectionCode.OUTVOTED):
        return cause
    return f"{cause}. {REPLACE_ADVICE}"
