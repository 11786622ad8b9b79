"""Decide whether a trial has stopped making progress. No I/O."""

import time
from itertools import takewhile

from gradsharding._coordinator.rounds.participation import ABSENT, SITTING_OUT
from gradsharding._tools.reports.report import SeriesReport
from gradsharding._tools.trials.job import NO_DEADLINE
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code

_MAX_FAILED_ROUNDS = 3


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


def too_many_sat_out(report: SeriesReport, since: int) -> bool:
    """Whether a plain round from ``since`` on missed its quorum after some sites sat out, not all."""
    for summary in report.rounds:
        is_relevant = summary.round >= since and summary.secure is None
        if is_relevant and summary.reason == Reason.QUORUM_NOT_MET:
            sat_out = list(summary.clients.values()).count(SITTING_OUT)
            if 0 < sat_out < len(summary.clients):
                return True
    return False


def lasting_rejection(snapshot: Snapshot, name: str) -> str | None:
    """Return why a site's update is rejected, unless the round may still accept it."""
    cause = snapshot.rejections[name]
    code = rejection_code(cause)
    if code is RejectionCode.CHANGED_WHILE_READ:
        return None  # it was being replaced, as on resuming
    if code is not RejectionCode.BY_VALUES:
        return cause
    # The rejections were read after the report, so they cover at least the updates in it.
    statuses = {outcome.status for outcome in snapshot.report.latest.clients.values()}
    return None if ABSENT.status in statuses else cause


def blocking_site(snapshot: Snapshot) -> str | None:
    """Return a site whose notice has left a secure round with too few members to go on.

    Such a round waits for its deadline. A plain one fails at once.
    """
    current = snapshot.report.latest
    secure = current.secure
    if secure is None or secure.phase != "Update" or snapshot.pointer is None:
        return None
    silent = [
        name for name in current.members if current.clients.get(name) in (ABSENT, SITTING_OUT)
    ]
    left = [name for name in silent if name not in secure.awaited]
    needed = max(secure.threshold, snapshot.pointer.min_count)
    return left[0] if left and len(current.members) - len(left) < needed else None


def waits_for_all(snapshot: Snapshot) -> bool:
    """Recognize ``NO_DEADLINE`` by the pointer, because an edit of the file may not apply yet."""
    deadline = None if snapshot.pointer is None else snapshot.pointer.deadline
    return deadline is not None and deadline - time.time() > NO_DEADLINE / 2
