"""Build and interpret the AggregationRound objects of a series. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gradsharding.api.sections import DEFAULT_DEADLINE_SECONDS
from gradsharding.api.secure import FIELD as SECURE
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import BEST_METRIC, RoundSpec, parse_round
from gradsharding.errors import ResourceError
from gradsharding.kube.rounds.status import (
    POINTER,
    blocked_by,
    collecting_since,
    find_condition,
    is_terminal,
    owner_of,
    parse_time,
)
from gradsharding.reason import Reason
from gradsharding.rounds.state.deadline import CollectionTime
from gradsharding.rounds.state.rejections import RejectedUpdate, RoundRejections
from gradsharding.series.actions import OwnedRound
from gradsharding.series.progress import RoundEnd

SERIES_LABEL = "gradsharding.dev/series"
NUMBER_LABEL = "gradsharding.dev/round"
TRIES = "gradsharding.dev/try"
"""Annotation: the number of runs of this round number, including this one."""

RESOURCE_FIELDS = ("apiVersion", "kind", "metadata", "spec")


@dataclass(frozen=True, slots=True)
class RoundObject(OwnedRound):
    """A round that the series has created, with its Kubernetes object."""

    body: Mapping[str, Any]

    @property
    def name(self) -> str:
        """The object's name."""
        return str(self.body["metadata"]["name"])

    @property
    def end_message(self) -> str:
        """The reason and message of the Succeeded condition."""
        found = _succeeded(self.body)
        return f"{found.get('reason', '')}: {found.get('message', '')}".strip(": ")

    @property
    def is_collecting(self) -> bool:
        """Whether the round still accepts updates."""
        planned = find_condition(self.body.get("status", {}), "Planned").get("status") == "True"
        return self.end is None and not planned

    @property
    def spec(self) -> RoundSpec | None:
        """The spec that the round runs with, or None if it is invalid.

        It may differ from the series' template: the round may predate a change of the series or
        an upgrade, and the API server drops fields that an outdated CRD does not have.
        """
        try:
            return parse_round({key: self.body[key] for key in RESOURCE_FIELDS})
        except ResourceError:
            return None

    @property
    def blocked_by(self) -> Reason | None:
        """The reason why the round is blocked, or None."""
        return blocked_by(self.body.get("status", {}))

    @property
    def activity(self) -> str:
        """The activity of a running round. Accepted updates change it only in a secure round."""
        if self.blocked_by:
            return f"AggregationRound {self.name} is blocked: {_succeeded(self.body)['message']}"
        if not self.is_collecting:
            return f"AggregationRound {self.name} is aggregating updates"
        message = f"AggregationRound {self.name} is collecting updates"
        if SECURE in self.body["spec"] and (phase := _succeeded(self.body).get("message")):
            return f"{message}: {phase}"
        updates = self.body.get("status", {}).get("updates", {})
        if rejected := updates.get("rejected"):
            message += f"; {rejected} rejected"
            if first := updates.get("firstRejection"):
                message += f", first {first}"
        return message

    @property
    def awaited(self) -> tuple[str, ...]:
        """The members that the round is waiting for."""
        return tuple(self.body.get("status", {}).get("updates", {}).get("awaited", ()))

    @property
    def rejections(self) -> RoundRejections | None:
        """The members' rejected updates, or None until the round has listed its updates."""
        updates = self.body.get("status", {}).get("updates", {})
        if "found" not in updates:
            return None
        rows = updates.get("rejections", ())
        rejected = tuple(RejectedUpdate(row["key"], row["etag"], row["cause"]) for row in rows)
        return RoundRejections(self.number, rejected)

    def deadline(self, now: float, stored: CollectionTime | None = None) -> float | None:
        """Return the collection deadline in Unix seconds, or None while suspended.

        ``stored`` is the round's record, which it writes once it waits for updates.
        """
        if self.body["spec"].get("suspend"):
            return None
        created = parse_time(self.body["metadata"]["creationTimestamp"])
        since = collecting_since(self.body.get("status", {}), created, now)
        seconds = self.body["spec"]["updates"].get("deadlineSeconds", DEFAULT_DEADLINE_SECONDS)
        return (stored or CollectionTime(since)).deadline(float(seconds))


def owned_rounds(bodies: Sequence[Mapping[str, Any]], owner: str) -> dict[int, RoundObject]:
    """Return the rounds owned by the series with UID ``owner``, by number."""
    found = {}
    for body in bodies:
        meta = body["metadata"]
        number = meta.get("labels", {}).get(NUMBER_LABEL, "")
        if number.isdecimal() and owner_of(body) == owner:
            tries = meta.get("annotations", {}).get(TRIES, "")
            count = int(tries) if tries.isdecimal() else 1
            found[int(number)] = RoundObject(int(number), meta["uid"], count, _end(body), body)
    return found


def members_due(series: Mapping[str, Any], round_: Mapping[str, Any]) -> list[Any] | None:
    """Return the members that a collecting round must take from its series, or None if none."""
    members = series["spec"].get("members")
    spec = round_["spec"]
    # Keys and weights belong to the roster, which a round never changes.
    members = members and [{"name": member["name"]} for member in members]
    # A round's maxCount is immutable, so such a round's successor is the first with members.
    return None if members == spec.get("members") or "maxCount" in spec["updates"] else members


def round_body(
    series: SeriesSpec,
    owner: Mapping[str, Any],
    number: int,
    before: int | None,
    tries: int,
    start: RoundSpec | None = None,
) -> dict[str, Any]:
    """Build the object of a round owned by the series ``owner``.

    ``start`` is the round's recorded spec, which may take its state or config from an earlier round,
    and its roster from an earlier version of the series.
    """
    body = series.manifest(number, before)
    if start is not None and start.aggregation.state is not None:
        body["spec"]["aggregation"]["state"] = {"prefix": start.aggregation.state.prefix}
    elif start is not None:  # the series went back to a round whose state was pruned
        (body["spec"].get("aggregation") or {}).pop("state", None)
    if start is not None and start.output.config_from is not None:
        body["spec"]["output"]["configFrom"] = start.output.config_from
    if start is not None and start.secure is not None:
        body["spec"][SECURE] = start.secure.to_resource()
    annotations = {TRIES: str(tries)}
    if series.pointer is not None:
        annotations[POINTER] = f"{series.pointer.bucket}/{series.pointer.key}"
    if series.best_metric is not None:
        annotations[BEST_METRIC] = series.best_metric
    body["metadata"] |= {
        "labels": {SERIES_LABEL: series.name, NUMBER_LABEL: str(number)},
        "annotations": annotations,
        "ownerReferences": [
            {
                "apiVersion": owner["apiVersion"],
                "kind": owner["kind"],
                "name": owner["metadata"]["name"],
                "uid": owner["metadata"]["uid"],
                "controller": True,
                "blockOwnerDeletion": False,
            }
        ],
    }
    return body


def _end(body: Mapping[str, Any]) -> RoundEnd | None:
    """Return how a round ended. A terminating round has not ended, because it holds its name."""
    if body["metadata"].get("deletionTimestamp") or not is_terminal(body.get("status", {})):
        return None
    return RoundEnd.SUCCEEDED if _succeeded(body)["status"] == "True" else RoundEnd.FAILED


def _succeeded(body: Mapping[str, Any]) -> Mapping[str, Any]:
    return find_condition(body.get("status", {}), "Succeeded")
