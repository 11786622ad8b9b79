"""Describe the phases of a secure round, for its status and its manifest. No I/O."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.rounds.collection.collection_status import member_rejections
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.secure.board import Message
from gradsharding._coordinator.rounds.state import step
from gradsharding._shared.documents.manifest import SecureRecord
from gradsharding._shared.secure.phases import Phase
from gradsharding.api.secure import SecureRound


class Attendees(NamedTuple):
    """The attendance of the open phase, which can close with ``needed`` usable messages."""

    phase: Phase
    usable: Mapping[str, Message]
    awaited: tuple[str, ...]
    left: tuple[str, ...]
    """The members that would be awaited if they had not sent a notice."""
    needed: int
    rejection: str
    """The key and problem of the first invalid message, if any."""
    silent: tuple[str, ...]
    """The awaited members that have written nothing in this phase."""


def waiting_step(
    attendees: Attendees, collected: Collected, until: float, delay: float
) -> step.Step:
    """Build the step of an open phase. Its message changes only with the messages."""
    count = len(attendees.usable)
    number = list(Phase).index(attendees.phase) + 1
    clauses = (
        f"secure aggregation, phase {number} of {len(Phase)} ({attendees.phase})",
        f"received {count} of {count + len(attendees.awaited)}, need at least {attendees.needed}",
        attendees.awaited and f"waiting for {describe_members(attendees.awaited)}",
        attendees.left and f"dropped out: {describe_members(attendees.left)}",
        f"the phase ends at {datetime.fromtimestamp(until, UTC):%Y-%m-%dT%H:%M:%SZ}",
        attendees.rejection and f"first rejection: {attendees.rejection}",
    )
    sizes = collected.found, len(collected.accepted), len(collected.rejected)
    return step.Step(
        step.RoundPhase.COLLECTING, delay, "; ".join(clause for clause in clauses if clause),
        step.Counts(*sizes, ignored=sum(collected.ignored.values())),
        until=until, rejection=attendees.rejection, awaited=attendees.awaited,
        rejections=member_rejections(collected),
    )  # fmt: skip


def secure_field(secure: SecureRound | None, absent: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Return the ``secure`` field of a manifest or Failed outcome, if the round has one."""
    if secure is None:
        return {}
    roster = secure.roster
    named = {phase: list(names) for phase, names in absent.items() if names}
    terms = roster.fingerprint, roster.threshold, roster.range, secure.round
    return {"secure": SecureRecord(*terms, roster.to_document(), named)._asdict()}
