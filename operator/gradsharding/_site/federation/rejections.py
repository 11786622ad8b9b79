"""Find out whether the collecting round has rejected a member's stored update."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._site.federation.participation import UNREADABLE_ETAG
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code

if TYPE_CHECKING:
    from gradsharding._site.federation.access.base import SeriesAccess
    from gradsharding._site.federation.participation import RoundCounts
    from gradsharding.api.pointer import Pointer


def rejection_of(number: int, access: SeriesAccess, participation: RoundCounts) -> str | None:
    """Return why the site's update for a round is rejected, or None if no rejection is known."""
    receipt = access.receipt(number)
    if receipt is None or not receipt.rejection:
        return None
    sent = participation.pending
    if sent is not None and sent.pointer.round == number:
        is_replaced = sent.etag not in (receipt.etag, UNREADABLE_ETAG)
        if is_replaced:
            return None  # the runner has not seen the new update yet
    return receipt.rejection


def is_about_notice(cause: str) -> bool:
    """Check whether a round has left out the site's notice, which is no fault to report."""
    return rejection_code(cause) is RejectionCode.SAT_OUT


def give_up_late_update(
    pointer: Pointer, access: SeriesAccess, participation: RoundCounts
) -> str | None:
    """Stop waiting for a late update that the collecting round has rejected, and say why.

    The round may need this site, and would never end if each waited for the other. Training again
    is safe even if the rejection is withdrawn, because a round uses one update of each member.
    """
    sent = participation.pending
    if sent is None or sent.pointer.round >= pointer.round or not pointer.collects(pointer.round):
        return None
    cause = rejection_of(sent.pointer.round, access, participation)
    if cause is None:
        return None
    participation.record_rejection()
    return (
        f"the late update for round {sent.pointer.round} is rejected: {cause.rstrip('.')}. "
        f"This site trains again, for round {pointer.round}."
    )


def rejection_message(
    pointer: Pointer, access: SeriesAccess, participation: RoundCounts
) -> str | None:
    """Describe the rejection of the site's latest update and its remedy, if there is one."""
    pending = participation.pending_round
    number = pointer.round if pending is None else pending
    cause = rejection_of(number, access, participation)
    if pointer.has_ended or cause is None or is_about_notice(cause):
        return None
    if pointer.roster is not None:
        remedy = "A masked update cannot be replaced."
    elif rejection_code(cause) is RejectionCode.OUTVOTED:
        remedy = "Tell the coordinator, so that the other sites correct theirs."
    elif pending is None:
        remedy = "The next upload replaces it."
    else:
        remedy = "To replace it, fix the cause and restart this site."
    return f"the update for round {number} is rejected: {cause.rstrip('.')}. {remedy}"
