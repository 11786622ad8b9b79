"""Derive the outcome of each client and member from the manifest of a round. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from gradsharding._shared.documents.manifest import Manifest
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code
from gradsharding.formats.names import client_of

UpdateStatus = Literal[
    "Used",
    "Surplus",
    "Unchosen",
    "Excluded",
    "Rejected",
    "Late",
    "Unused",
    "Waiting",
    "Absent",
    "SatOut",
]


@dataclass(frozen=True, slots=True)
class Participation:
    """The outcome of one client's update in one round.

    Attributes:
        status: `Used`, `Surplus`, `Unchosen`, `Excluded`, `Rejected`, `Late` (it arrived after
            the round closed), `Unused` (the round failed), `Waiting` (the round is open),
            `SatOut` (the site skipped the round, and said so) or
            `Absent` (a member has no update).
        reason: The reason why the update was not used; empty if it was.
    """

    status: UpdateStatus
    reason: str = ""


ABSENT = Participation("Absent", "no update arrived")
SITTING_OUT = Participation("SatOut", "the site had no update to send")
_USED = Participation("Used")
_UNUSED = Participation("Unused", "the round failed")
_LISTS: Mapping[str, UpdateStatus] = {
    "unchosen": "Unchosen",
    "surplus": "Surplus",
    "excluded": "Excluded",
    "rejected": "Rejected",
}


def status_words(status: str) -> str:
    """Return a status as it reads in a sentence or a table."""
    return "skipped by site" if status == SITTING_OUT.status else status.lower()


def client_outcomes(manifest: Manifest, prefix: str) -> dict[str, Participation]:
    """Map client names to outcomes. A client's second update is listed under its file name."""
    succeeded = manifest.outcome == "Succeeded"
    members = set(manifest.members)
    outcomes = [
        (participant.key, _USED if succeeded else _UNUSED) for participant in manifest.participants
    ]
    for name, status in _LISTS.items():
        is_unplanned = name == "surplus" and not succeeded and manifest.plan_id is None
        outcomes += [
            (key, _UNUSED if is_unplanned else _left_out(status, reason))
            for key, reason in manifest.reasons(name).items()
        ]
    clients: dict[str, Participation] = {}
    for key, outcome in outcomes:
        client = client_of(key, manifest.prefix_of(key, prefix), members)
        clients[key.removeprefix(prefix) if client in clients else client] = outcome
    return dict.fromkeys(manifest.members, ABSENT) | clients


def _left_out(status: UpdateStatus, reason: str) -> Participation:
    if rejection_code(reason) is RejectionCode.SAT_OUT:
        return SITTING_OUT
    return Participation(status, reason)


def member_outcomes(manifest: Manifest, prefix: str) -> dict[str, Participation]:
    """Map the name of every member of a round to its outcome."""
    outcomes = client_outcomes(manifest, prefix) if manifest.members else {}
    return {name: outcomes[name] for name in manifest.members}
