"""Build and interpret the AggregationRound objects of a series. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gradsharding._coordinator.rounds.state.rejections import RejectedUpdate, RoundRejections
from gradsharding._coordinator.series.actions import OwnedRound
from gradsharding._coordinator.series.progress import RoundEnd
from gradsharding.api.members import EVALUATOR
from gradsharding.api.secure import FIELD as SECURE
from gradsharding.api.series import WAIT, SeriesSpec
from gradsharding.api.spec import (
    BEST_METRIC,
    RESERVE,
    SAMPLE,
    SKIPPED_BEFORE,
    WIDENINGS,
    RoundSpec,
    annotated_sample,
    parse_round,
)
from gradsharding.errors import ResourceError
from gradsharding.kube.rounds.orphans import NUMBER_LABEL, SERIES_LABEL
from gradsharding.kube.rounds.status import (
    ON_SILENT_MEMBERS,
    POINTER,
    blocked_by,
    collecting_since,
    find_condition,
    is_terminal,
    owner_of,
    parse_time,
)

TRIES = "gradsharding.dev/try"
"""Annotation: the number of runs of this round number, including this one."""

RESOURCE_FIELDS = ("apiVersion", "kind", "metadata", "spec")


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundObject(OwnedRound):
    """A round that the series has created, with its Kubernetes object."""

    body: Mapping[str, Any]

    @property
    def name(self) -> str:
        """The object's name."""
        return str(self.body["metadata"]["name"])


def owned_rounds(
    bodies: Sequence[Mapping[str, Any]], owner: str, now: float
) -> dict[int, RoundObject]:
    """Return the rounds owned by the series with UID ``owner``, by number."""
    found = {}
    for body in bodies:
        number = body["metadata"].get("labels", {}).get(NUMBER_LABEL, "")
        if number.isdecimal() and owner_of(body) == owner:
            found[int(number)] = _round_object(int(number), body, now)
    return found


def _round_object(number: int, body: Mapping[str, Any], now: float) -> RoundObject:
    meta = body["metadata"]
    status = body.get("status", {})
    annotation = meta.get("annotations", {}).get(TRIES, "")
    tries = int(annotation) if annotation.isdecimal() else 1
    if (end := _end(body)) is not None:
        found = _succeeded(body)
        message = f"{found.get('reason', '')}: {found.get('message', '')}".strip(": ")
        return RoundObject(number, meta["uid"], tries, end, message=message, body=body)
    is_collecting = find_condition(status, "Planned").get("status") != "True"
    opened = collecting_since(status, parse_time(meta["creationTimestamp"]), now)
    updates = status.get("updates", {})
    return RoundObject(
        number,
        meta["uid"],
        tries,
        end=None,
        spec=_spec(body),
        is_collecting=is_collecting,
        opened=None if body["spec"].get("suspend") else opened,
        rejections=_rejections(number, updates),
        awaited=tuple(updates.get("awaited", ())),
        blocked_by=blocked_by(status),
        is_committed="output" in status,
        has_finished_shards=bool(status.get("shards", {}).get("succeeded")),
        message=f"AggregationRound {meta['name']} is {_activity(body, is_collecting)}",
        body=body,
    )


def _spec(body: Mapping[str, Any]) -> RoundSpec | None:
    """Parse the round's own spec: the API server drops fields that an outdated CRD does not have."""
    try:
        return parse_round({key: body[key] for key in RESOURCE_FIELDS})
    except ResourceError:
        return None


def _activity(body: Mapping[str, Any], is_collecting: bool) -> str:
    """Describe a running round. Accepted updates change the text only in a secure round."""
    status = body.get("status", {})
    if blocked_by(status):
        return f"blocked: {_succeeded(body)['message']}"
    if not is_collecting:
        return "aggregating updates"
    message = "collecting updates"
    if SECURE in body["spec"] and (phase := _succeeded(body).get("message")):
        return f"{message}: {phase}"
    updates = status.get("updates", {})
    if rejected := updates.get("rejected"):
        message += f"; {rejected} rejected"
        if first := updates.get("firstRejection"):
            message += f", first {first}"
    return message


def _rejections(number: int, updates: Mapping[str, Any]) -> RoundRejections | None:
    if "found" not in updates:
        return None
    rows = updates.get("rejections", ())
    rejected = tuple(RejectedUpdate(row["key"], row["etag"], row["cause"]) for row in rows)
    return RoundRejections(number, rejected)


def delivered_to(owned: Mapping[int, RoundObject], number: int | None) -> tuple[int, int] | None:
    """Return how many of how many members have delivered to a round, if it exists and has any.

    The count changes together with the awaited members, so it adds no write of the series' status.
    """
    if number is None or number not in owned:
        return None
    round_ = owned[number]
    spec = round_.body["spec"]
    updates = round_.body.get("status", {}).get("updates", {})
    accepted = updates.get("accepted", 0)
    if "members" in updates:  # it may have closed before an edit of the members reached its spec
        return min(accepted, updates["members"]), updates["members"]
    if "members" not in spec:
        return None
    members = {member["name"] for member in spec["members"]}
    # An accepted update may have to be replaced. A secure round awaits other messages too.
    settled = members if SECURE in spec else members.difference(round_.awaited)
    return min(accepted, len(settled)), len(members)


def members_due(series: Mapping[str, Any], round_: Mapping[str, Any]) -> list[Any] | None:
    """Return the members that a collecting round must take from its series, or None if none."""
    members = series["spec"].get("members")
    spec = round_["spec"]
    members = members and [member for member in members if member.get("role") != EVALUATOR]
    # Keys and weights belong to the roster, which a round never changes.
    members = members and [{"name": member["name"]} for member in members]
    sample = annotated_sample(round_.get("metadata", {}))
    if members and sample is not None:
        members = [member for member in members if member["name"] in sample]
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
    and its roster or sample from an earlier version of the series.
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
    if start is not None and start.members is not None:
        body["spec"]["members"] = [{"name": member.name} for member in start.members]
    annotations = {TRIES: str(tries)}
    if start is not None and start.sample is not None:
        annotations[SAMPLE] = " ".join(start.sample)
    if start is not None and start.has_reserve:
        annotations[RESERVE] = "true"
    if start is not None and start.widenings:
        annotations[WIDENINGS] = str(start.widenings)
    if start is not None and start.skipped_before:
        annotations[SKIPPED_BEFORE] = str(start.skipped_before)
    if series.awaits_silent:
        annotations[ON_SILENT_MEMBERS] = WAIT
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
