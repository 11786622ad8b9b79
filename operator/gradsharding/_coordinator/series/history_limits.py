"""The limits that keep the cost of a step independent of the age of a series."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class HistoryLimits:
    """Tests lower these, so that a short history behaves like a long one."""

    min_rounds: int = 20
    """A shorter history is replayed within one step, and has no summary."""

    first_piece: int = 25
    """Rounds read before a backlog is known, by a step that may be ahead of other series' rounds."""

    piece: int = 100
    """Rounds read per call while the history is replayed."""

    prune_batch: int = 20
    """Rounds pruned per call, so that a backlog does not delay the next round."""

    max_groups: int = 256
    """Groups of clients whose own progress counts for the patience. Sampling adds one per round."""


DEFAULT_LIMITS = HistoryLimits()
