"""The rejections that a collecting round reports to the members who uploaded the updates."""

from dataclasses import dataclass

MAX_CAUSE_CHARACTERS = 1000


@dataclass(frozen=True, slots=True)
class RejectedUpdate:
    """One version of a member's update. ``cause`` reveals nothing of another member's update."""

    key: str
    etag: str
    cause: str


@dataclass(frozen=True, slots=True)
class RoundRejections:
    """What the latest listing of a series' round rejected, late updates included."""

    round: int
    updates: tuple[RejectedUpdate, ...]
