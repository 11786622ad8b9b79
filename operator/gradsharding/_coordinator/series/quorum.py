"""Decide whether expired invitations or removed members leave a round without a quorum. No I/O.

A waiting series publishes the round as collecting, without a deadline, but does not run it. A site
that is marked as expired may still hold a URL that works, and it can show that only by delivering.
"""

from collections.abc import Container, Sequence

from gradsharding._coordinator.members.expiry import remedy_for
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec


def describe_shortage(
    series: SeriesSpec,
    number: int,
    spec: RoundSpec,
    locked_out: Sequence[str],
    with_secret: Container[str] = (),
) -> str | None:
    """Explain why a round waits, or return None if enough members can deliver to it."""
    names = set(series.trainer_names)
    if spec.sample is not None:
        names &= set(spec.sample)
    needed = spec.updates.min_count
    if spec.secure is not None:
        # A round keeps its roster, so members that were added since cannot help.
        names &= set(spec.secure.roster.names)
        needed = max(needed, spec.secure.roster.threshold)
    expired = [name for name in locked_out if name in names]
    remaining = len(names) - len(expired)
    if not expired or remaining >= needed:
        return None
    return (
        f"round {number} waits without a deadline: only {remaining} of the {needed} members that "
        f"it needs can deliver, because the access of {describe_members(expired)} has expired. "
        f"{remedy_for(expired, with_secret)}"
    )
