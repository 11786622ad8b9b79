"""Recognize a round that has lost its series, as in a restore from a backup. No I/O.

Such a round never runs: its members may have been removed since, and its number may have been
skipped, discarded or pruned. A series replaces it instead of adopting it, because the updates and
the progress are in the store, and the object adds only an old spec.
"""

from collections.abc import Mapping
from typing import Any

from gradsharding.errors.reason import Reason
from gradsharding.kube.rounds.status import blocked_by, owner_of

SERIES_LABEL = "gradsharding.dev/series"
NUMBER_LABEL = "gradsharding.dev/round"


class Orphaned(Exception):
    """The series that created the round no longer owns it."""

    def __init__(self, series: str) -> None:
        super().__init__(
            f"this round has lost its AggregationSeries {series}, so it does not run. Restore the "
            "series, which replaces the round and keeps its updates. Otherwise delete the round, "
            f"or remove its label {SERIES_LABEL} to run it alone"
        )


def series_of(round_: Mapping[str, Any]) -> str | None:
    """Return the name of the series that created a round, or None if none did."""
    labels = round_["metadata"].get("labels", {})
    series: str | None = labels.get(SERIES_LABEL)
    number = labels.get(NUMBER_LABEL, "")
    # A user's variant of a round may keep the labels, and must be neither held nor deleted.
    if number.isdecimal() and round_["metadata"]["name"] == f"{series}-{number}":
        return series
    return None


def is_orphan(round_: Mapping[str, Any], series_uid: str | None = None) -> bool:
    """Whether a series' round has no owner, or another one than ``series_uid`` if that is known."""
    if series_of(round_) is None:
        return False
    owner = owner_of(round_)
    return owner is None or series_uid not in (None, owner)


def has_only_waited(round_: Mapping[str, Any]) -> bool:
    """Whether a round was an orphan from the start, and so has nothing to clean up.

    Cleaning up would write beside the outputs of the round that it is a copy of.
    """
    status = round_.get("status", {})
    is_waiting = is_orphan(round_) or blocked_by(status) is Reason.AWAITING_SERIES
    return is_waiting and status.keys().isdisjoint(("updates", "plan", "shards"))
