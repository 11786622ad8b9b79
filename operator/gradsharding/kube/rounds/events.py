"""Choose a round's Kubernetes Events, and log its attempts.

Each kind of Event is posted once per round, together with the status that implies it. A restarted
operator reads from the status which ones were posted. NodeLost is posted once per node.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gradsharding._coordinator.platforms.base import one_line
from gradsharding._coordinator.rounds.report import RESPONDED
from gradsharding._coordinator.rounds.state.outcome import Attempt
from gradsharding._shared.text import abbreviate
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code
from gradsharding.kube.rounds.status import blocked_by, find_condition
from gradsharding.kube.runtime.driver_factory import RoundIdentity

log = logging.getLogger(__name__)

Event = tuple[str, str, str]
"""Type, reason and message of a Kubernetes Event."""

MAX_EVENT_CHARACTERS = 1000
"""Kubernetes allows 1,024 characters in an Event message."""

MAX_LISTED_SHARDS = 20
"""Maximum number of shards listed in one message."""


class AttemptReporter:
    """Collect the Events of rounds until their next status write."""

    def __init__(self) -> None:
        self._queued: dict[str, dict[str, Event]] = {}
        self._posted: dict[str, set[str]] = {}

    def report(self, identity: RoundIdentity, attempts: Sequence[Attempt]) -> None:
        """Log every attempt, and queue Events for those that are retried."""
        for attempt in attempts:
            log.info(
                "shard %d of revision %d: %s",
                attempt.shard,
                attempt.revision,
                attempt.outcome,
                extra={
                    **identity.log_fields,
                    "shard": attempt.shard,
                    "outcome": attempt.outcome,
                    "detail": attempt.detail,
                    "seconds": round(attempt.finished - attempt.started, 3),
                },
            )
        for event in _retries(attempts):
            self._queued.setdefault(identity.uid, {}).setdefault(event[1], event)
        for event in _lost_nodes(attempts):  # keyed by message, so that each node is named
            self._queued.setdefault(identity.uid, {}).setdefault(event[2], event)

    def events(
        self, uid: str, old: Mapping[str, Any], new: Mapping[str, Any], rejection: str = ""
    ) -> list[Event]:
        """Return the Events to post when the status ``new`` replaces ``old``.

        ``rejection`` describes an update that the plan leaves out.
        """
        if uid not in self._posted:
            self._posted[uid] = {key for key, _ in _implied(old, "")}
            if old.get("shards", {}).get("retried"):
                self._posted[uid] |= {Reason.RETRYING, Reason.OUT_OF_MEMORY}
        posted = self._posted[uid]
        retries = self._queued.pop(uid, {})
        if blocked_by(new):  # the Event of the cause explains these retries
            retries.pop(Reason.RETRYING, None)
        due = dict(_implied(new, rejection)) | retries
        ended = find_condition(new, "Succeeded")
        if ended.get("status") in ("True", "False"):
            kind = "Normal" if ended["status"] == "True" else "Warning"
            due["end"] = (kind, ended["reason"], ended["message"])
        events = [event for key, event in due.items() if key not in posted]
        posted.update(due)
        return [bounded(event) for event in events]

    def forget(self, uid: str) -> None:
        """Discard everything about a round."""
        self._queued.pop(uid, None)
        self._posted.pop(uid, None)


def bounded(event: Event) -> Event:
    """Escape and truncate an Event's message."""
    kind, reason, message = event
    return kind, reason, one_line(message, MAX_EVENT_CHARACTERS)


def _implied(status: Mapping[str, Any], rejection: str) -> Iterator[tuple[str, Event]]:
    """Yield the Events that a status implies, each with a key that identifies its kind."""
    updates = status.get("updates", {})
    state = find_condition(status, "Succeeded")
    is_planned = find_condition(status, "Planned").get("status") == "True"
    is_collecting = not is_planned and state.get("status") == "Unknown"
    if is_collecting:
        rejection = updates.get("firstRejection", "")
    # The files of a split upload count as rejected until its index arrives. Only a complete
    # update comes with the advice to replace it. Nothing that a non-member adds can help.
    certain_codes = (RejectionCode.REPLACEABLE, RejectionCode.NOT_A_MEMBER, RejectionCode.OUTVOTED)
    is_certain = not is_collecting or rejection_code(rejection) in certain_codes
    example = f", such as {rejection}" if rejection else ""
    if updates.get("rejected") and is_certain:
        message = f"updates rejected so far: {updates['rejected']}{example}"
        yield "rejected", ("Warning", Reason.UPDATES_REJECTED, message)
    if is_planned and status.get("shards"):
        count = updates.get("participants", 0) + updates.get("excluded", 0)
        message = f"updates to aggregate: {count}, shards: {status['shards']['total']}"
        yield "planned", ("Normal", Reason.PLANNED, message)
    if updates.get("excluded"):
        message = f"updates excluded after planning: {updates['excluded']}{example}"
        yield "excluded", ("Warning", Reason.UPDATES_REJECTED, message)
    if reason := blocked_by(status):
        yield reason, ("Warning", reason, state["message"])


def _lost_nodes(attempts: Sequence[Attempt]) -> Iterator[Event]:
    for attempt in attempts:
        if attempt.outcome == "NodeLost":
            message = f"{attempt.detail}; retrying unfinished shards on other pods"
            yield "Warning", Reason.NODE_LOST, message


def _retries(attempts: Sequence[Attempt]) -> Iterator[Event]:
    """Yield one Event for all out-of-memory kills, and one for the first other retry."""
    killed = sorted({attempt.shard for attempt in attempts if attempt.outcome == "OutOfMemory"})
    if killed:
        shards = abbreviate(killed, MAX_LISTED_SHARDS)
        message = (
            f"out of memory in shard {shards}; retrying with smaller buffers. "
            "If this happens often, raise spec.function.memoryMiB"
        )
        yield "Warning", Reason.OUT_OF_MEMORY, message
    for attempt in attempts:
        if attempt.outcome in ("OutOfMemory", "NodeLost"):
            continue
        if message := describe_retry(attempt):
            yield "Warning", Reason.RETRYING, f"{message}. status.shards.retried counts all retries"
            return


def describe_retry(attempt: Attempt) -> str:
    """Describe an attempt that is retried. Returns "" for any other."""
    if attempt.outcome in RESPONDED or attempt.outcome in ("RoundFailed", "Superseded"):
        return ""
    detail = f": {attempt.detail}" if attempt.detail else ""
    return one_line(f"retrying shard {attempt.shard} after {attempt.outcome}{detail}")
