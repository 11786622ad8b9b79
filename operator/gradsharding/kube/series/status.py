"""Compute the status of a series from its observed position. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.rounds.state.warnings import warnings_in
from gradsharding.errors.reason import Reason, WarningCode
from gradsharding.errors.reason.warning_code import WHILE_COLLECTING
from gradsharding.kube.rounds.events import Event
from gradsharding.kube.rounds.status import (
    condition,
    find_condition,
    set_warnings,
    stamp_conditions,
)

if TYPE_CHECKING:
    from gradsharding._coordinator.series.housekeeping.maintenance import SeriesStanding
    from gradsharding._coordinator.series.stepping.position import SeriesPosition
    from gradsharding.errors import ModelWarning

Json = dict[str, Any]


def project(
    old: Mapping[str, Any],
    position: SeriesPosition,
    generation: int,
    clock: float,
    warnings: Iterable[ModelWarning] = (),
) -> Json:
    """Return the complete new status, keeping old values for fields that were not observed.

    ``warnings`` are those of the series' rounds, and of the file that kubectl applied.
    """
    moment = datetime.fromtimestamp(clock, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    status: Json = {name: value for name, value in old.items() if name in _FIELDS}
    status["observedGeneration"] = generation
    status.setdefault("startTime", moment)
    if position.last_round is not None:
        status["lastRound"] = position.last_round
    if position.number is not None:
        status |= {"round": position.number, "try": position.tries}
    if position.awaited:
        status["awaited"] = list(position.awaited)
    if position.delivered is not None:
        count, members = position.delivered
        status["delivered"] = f"{count}/{members}"
    if position.expired is not None:
        status.pop("expired", None)
    if position.expired:
        status["expired"] = list(position.expired)
    if position.progress is not None:
        status |= {
            "succeeded": position.progress.succeeded,
            "skipped": len(position.progress.skipped),
        }
        status.pop("discarded", None)
        if position.progress.dropped:
            status["discarded"] = len(position.progress.dropped)
        status.pop("lastSuccess", None)
        if position.progress.last_successful_round is not None:
            status["lastSuccess"] = position.progress.last_successful_round
    if _has_new_model(old, status):
        status["lastModelTime"] = moment
    if position.standing is not None:
        _set_standing(status, position.standing)
    if "best" in status:  # kubectl cannot round a column
        status["bestRounded"] = f"{status['best']['value']:.5g}"
    set_warnings(status, warnings)
    if position.ended is None:
        status.pop("completionTime", None)
    else:
        status.setdefault("completionTime", moment)
    state = "Unknown" if position.ended is None else str(position.ended)
    wanted = [condition("Succeeded", state, position.reason, position.message)]
    conditions = old.get("conditions", [])
    if position.suspended or find_condition(old, "Suspended"):
        state = "False"
        reason = Reason.RESUMED
        message = ""
        if position.suspended:
            state = "True"
            reason = Reason.SUSPENDED
            message = "no new rounds are started"
        wanted.append(condition("Suspended", state, reason, message))
    status["conditions"] = stamp_conditions(wanted, conditions, generation, moment)
    return status


def _has_new_model(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Whether ``new`` has a model whose time is not recorded. Going back produces none."""
    if "lastSuccess" not in new:
        return False
    # Earlier releases recorded no time. Without one, an old series would seem to be stalled.
    return "lastModelTime" not in old or new["lastSuccess"] > old.get("lastSuccess", -1)


def _set_standing(status: Json, standing: SeriesStanding) -> None:
    """Replace the metrics, the best round, and the warnings that end when their cause does."""
    values = {
        "metrics": dict(standing.metrics),
        "coverage": dict(standing.coverage),
        "memberCoverage": {
            name: asdict(coverage) for name, coverage in standing.member_coverage.items()
        },
        "best": None if standing.best is None else standing.best.to_json("memberCoverage"),
        "warnings": [
            warning for warning in status.get("warnings", ()) if warning["code"] not in _TRANSIENT
        ],
    }
    for name, value in values.items():
        status.pop(name, None)
        if value:
            status[name] = value
    set_warnings(status, standing.warnings)


_TRANSIENT_WITH_EVENT = (
    WarningCode.DISCARD_IGNORED,
    WarningCode.ROUND_NOT_REPEATED,
    WarningCode.PROTECTION_REMOVED,
    WarningCode.ROUNDS_FAILING,
    WarningCode.MEMBER_UNUSED,
    WarningCode.MODELS_UNSCORED,
    WarningCode.TOO_FEW_MEMBERS,
    *WHILE_COLLECTING,
    WarningCode.MODEL_NOT_PINNED,
    WarningCode.INVITATION_EXPIRED,
    WarningCode.SHORT_LIVED_CREDENTIALS,
    WarningCode.INVITATION_SECRET_UNUSABLE,
    WarningCode.MEMBERS_NOT_SHIELDED,
    WarningCode.SUSPICIOUS_SETTING,
    WarningCode.MISPLACED_FIELD,
    WarningCode.CLOCK_SKEW,
)

_WITH_EVENT = (*_TRANSIENT_WITH_EVENT, WarningCode.STATE_RESET, WarningCode.INITIAL_MODEL_IGNORED)
"""The warnings that also cause an Event."""

_TRANSIENT = (
    WarningCode.UPKEEP_FAILED,
    WarningCode.BEST_UNAVAILABLE,
    WarningCode.BEST_DIRECTION,
    WarningCode.PARTIAL_METRICS,
    WarningCode.INITIAL_MODEL_REPLACED,
    *_TRANSIENT_WITH_EVENT,
)

_FIELDS = {
    "metrics",
    "coverage",
    "memberCoverage",
    "best",
    "conditions",
    "round",
    "lastRound",
    "try",
    "expired",
    "lastSuccess",
    "lastModelTime",
    "succeeded",
    "skipped",
    "discarded",
    "warnings",
    "startTime",
    "completionTime",
}


def rounds_ended(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, int]:
    """Count the rounds ``succeeded``, ``skipped`` and ``repeated`` between two statuses.

    Rounds that the first status finds in the store ended earlier and are not counted.
    """
    found = {name: new.get(name, 0) - old[name] for name in ("succeeded", "skipped") if name in old}
    old_number, old_tries = recorded_attempt(old)
    new_number, new_tries = recorded_attempt(new)
    if old_number == new_number and new_tries > old_tries:
        found["repeated"] = new_tries - old_tries
    return {name: count for name, count in found.items() if count > 0}


def succeeded(status: Mapping[str, Any]) -> tuple[str, str]:
    """Return the reason and message of the Succeeded condition."""
    found = find_condition(status, "Succeeded")
    return found.get("reason", ""), found.get("message", "")


def recorded_attempt(status: Mapping[str, Any]) -> tuple[int, int]:
    """Return the recorded round number and its current or upcoming try."""
    return status.get("round", -1), status.get("try", 1)


def is_over(body: Mapping[str, Any]) -> bool:
    """Whether the series has succeeded and its spec is unchanged since."""
    status = body.get("status", {})
    finished = find_condition(status, "Succeeded").get("status") == "True"
    return finished and status.get("observedGeneration") == body["metadata"].get("generation")


class SeriesEvents:
    """Report each reason that blocks a series once per round, however often it recurs."""

    def __init__(self) -> None:
        self._round = -1
        self._reported: set[str] = set()

    def after_write(
        self, old: Mapping[str, Any], new: Mapping[str, Any], position: SeriesPosition
    ) -> list[Event]:
        """Return the Events to post once the status ``new`` has replaced ``old``."""
        events: list[Event] = []
        if "round" in new and "round" not in old and position.ended is None:
            message = f"started at round {new['round']}; the last round is {new['lastRound']}"
            events.append(("Normal", Reason.STARTED, message))
        ended = rounds_ended(old, new)
        if "skipped" in ended:
            message = f"failed rounds skipped so far: {new['skipped']}"
            events.append(("Warning", Reason.ROUND_FAILED, message))
        if position.restart is not None and new.get("discarded", 0) > old.get("discarded", 0):
            events.append(("Normal", Reason.WENT_BACK, position.restart.describe()))
        known = warnings_in(old)
        events += [
            ("Warning", warning.code, warning.message)
            for warning in warnings_in(new)
            if warning.code in _WITH_EVENT and warning not in known
        ]
        number = recorded_attempt(new)[0]
        if number != self._round:
            self._round = number
            self._reported = set()
        if number == recorded_attempt(old)[0]:
            self._reported.add(succeeded(old)[0])  # possibly by an earlier operator process
        is_blocked = position.ended is None and position.reason is not Reason.COLLECTING
        is_new = succeeded(new) != succeeded(old)
        if position.event and is_new and not (is_blocked and position.reason in self._reported):
            events.append((position.event, position.reason, position.message))
        return events
