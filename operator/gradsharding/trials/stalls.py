"""Decide whether a trial has stopped making progress. No I/O."""

import re
from collections.abc import Collection
from itertools import takewhile

from gradsharding.rounds.collection.collect import CHANGED_WHILE_READ
from gradsharding.rounds.participation import ABSENT
from gradsharding.sdk.inspection.report import SeriesReport
from gradsharding.watching.watcher import Snapshot

_MAX_FAILED_ROUNDS = 3
_SITS_OUT = re.compile(r"(?:skipping|nothing was submitted for) round (\d+)")
"""A site that sits out a plain round leaves no trace in the store, only one of these warnings."""


def describe_failed_rounds(report: SeriesReport, since: int, has_ended: bool) -> str | None:
    """Explain why the latest rounds end the trial, or return None if they do not.

    A running trial counts from round ``since``, so that it can resume with a corrected trainer.
    """
    closed = [summary for summary in report.rounds if summary.state != "Open"]
    failed = list(takewhile(lambda summary: summary.state == "Skipped", reversed(closed)))
    if not failed or report.early_finish is not None:
        return None
    recent = sum(summary.round >= since for summary in failed)
    if recent < _MAX_FAILED_ROUNDS and not has_ended:
        return None
    first = failed[-1].round
    last = failed[0].round
    rounds = f"round {last}" if first == last else f"rounds {first} to {last}"
    cause = failed[0].message.removesuffix(".")
    return (
        f"{rounds} failed: {cause}. A failed round is not repeated, so raise --rounds to replace it"
    )


def lasting_rejection(snapshot: Snapshot, name: str) -> str | None:
    """Return why a site's update is rejected, unless it was only being replaced, as on resuming."""
    cause = snapshot.rejections.get(name)
    return None if cause == CHANGED_WHILE_READ else cause


def round_sat_out(warning: str) -> int | None:
    """Return the round for which a site's warning says that it sends no update, if any."""
    match = _SITS_OUT.match(warning)
    return None if match is None else int(match[1])


def blocking_site(snapshot: Snapshot, sitting_out: Collection[str]) -> str | None:
    """Return one of these sites if the open round would wait for it until its deadline."""
    current = snapshot.report.rounds[-1]
    # A resumed secure site also skips a round that already has its update.
    absent = [name for name in sorted(sitting_out) if current.clients.get(name) == ABSENT]
    if not absent or current.state != "Open" or snapshot.pointer is None:
        return None
    if current.secure is not None:
        # A secure site tells the round, which goes on if enough others remain.
        needed = max(current.secure.threshold, snapshot.pointer.min_count)
        if len(current.members) - len(absent) >= needed:
            return None
    return absent[0]
