"""Plan a round from the updates that exist now, and describe the plan as a JSON object."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

from gradsharding.api.spec import RoundSpec, cli_uid
from gradsharding.errors import RoundFailed
from gradsharding.planning.estimates.traffic import planned_bytes
from gradsharding.planning.inputs.secure import SecurePlan
from gradsharding.planning.plan import Plan
from gradsharding.planning.planner import assumed_plan, check_patch, expected
from gradsharding.planning.sizing import memory
from gradsharding.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding.reason import Reason
from gradsharding.rounds.collection.base_model import read_base_inputs
from gradsharding.rounds.collection.collect import Collector, closing_count
from gradsharding.rounds.collection.collected import Collected
from gradsharding.rounds.collection.config_files import config_files, config_warnings
from gradsharding.rounds.collection.membership import describe_members
from gradsharding.rounds.collection.propose import no_quorum, propose, quorum_failure
from gradsharding.rounds.forecast import KnownInputs
from gradsharding.rounds.rules.manifest import attendance_of, copied_of, roles_of
from gradsharding.rounds.state.warnings import warnings_field, warnings_of
from gradsharding.sdk.inspection.estimates import comparison, estimated, higher_limits
from gradsharding.sdk.inspection.function_size import SizeAdvice, advise_size
from gradsharding.sdk.inspection.site_needs import UnplannedRound
from gradsharding.store import Bucket
from gradsharding_reducer.masks import Stream
from gradsharding_reducer.task import QUANTIZATIONS, OutputKind


def preview(
    spec: RoundSpec,
    updates: Bucket,
    output: Bucket,
    advise: bool = False,
    tuning: Tuning = DEFAULT,
    number: int | None = None,
    profile: str | None = None,
) -> dict[str, Any]:
    """Plan a round on open buckets without writing anything.

    Args:
        spec: The round.
        updates: The bucket of the updates.
        output: The bucket of the output.
        advise: Add estimates for other Lambda sizes under `comparison`.
        tuning: Limits for partitioning the round.
        number: The round's number, if it belongs to a series.
        profile: The AWS profile to name in a recommended command.

    Returns:
        The object that `gradsharding plan --json` prints.

    Raises:
        RoundFailed: No update is valid, or the round does not fit its functions.
        StoreError: The store is unreachable or denies access.
    """
    if spec.secure is not None:
        needed = max(spec.updates.min_count, spec.secure.roster.threshold)
        spec = replace(spec, updates=replace(spec.updates, min_count=needed))
    limits = spec.updates
    base = read_base_inputs(output, spec, None)
    config = config_files(output, spec)
    if base is not None:
        check_patch(spec, base.layout, base.plan, tuning)
    collector = Collector.of(updates, spec, tuning.max_listed, output)
    collected = collector.collect(base.layout if base else None, spec.members)
    in_series = number is not None
    advice = SizeAdvice()
    if spec.function.aws_lambda is not None:
        layout = base.layout if base else collected.layout or collector.expected.layout()
        if layout is not None:
            inputs = KnownInputs(spec, tuning, collected, base, layout)
            advice = advise_size(inputs, in_series=in_series, profile=profile)
    change = advice.change
    recommended = {"recommended": change} if change else {}
    if not collected.accepted and spec.secure is None:
        failure = quorum_failure(spec, collected)
        if advice.misfit:
            raise RoundFailed(failure.reason, advice.added_to(failure.message))
        raise UnplannedRound(failure, recommended=change) if change else failure
    base_model = base.plan if base else None
    try:
        if base is not None and not collected.accepted:  # the base fixes a masked file's layout
            first = assumed_plan(spec, base.layout, base.plan, tuning)
        else:
            masks = _assumed_masks(spec, len(collected.accepted))
            first = propose(spec, cli_uid(spec), collected, tuning, base_model, masks)
        passes = expected(first, spec, tuning)
    except RoundFailed as error:
        # The method may need more updates than have arrived.
        if error.reason != Reason.QUORUM_NOT_MET or len(collected.accepted) >= limits.min_count:
            raise
        waiting = _without_plan(spec, collected)
        return waiting | {"message": advice.added_to(waiting["message"])} | recommended
    *measured, plan = passes
    unused = collector.wanted.unused(collected)
    sizes = planned_bytes(plan)
    has_quorum = len(collected.accepted) >= limits.min_count
    document: dict[str, Any] = {
        "succeeded": True,
        "reason": Reason.PLANNED if has_quorum else Reason.NO_QUORUM_YET,
        "message": advice.added_to(_message(spec, collected, in_series)),
        "output": {
            "bucket": spec.output.bucket,
            "key": spec.output.key,
            "bytes": sizes.model,
            "exists": output.stat(spec.output.key) is not None,
        },
        "updates": _planned_updates(plan, collected),
        "tensors": len(plan.layout.tensors),
    }
    if plan.vectors:
        document["output"]["state"] = [vector.key for vector in plan.vectors]
    if plan.patch:
        document["output"]["patch"] = plan.patch.key
    if config:
        document["output"]["config"] = config
    if plan.files:
        document["output"]["files"] = [file.key for file in plan.files]
    if unused:
        document["updates"]["unused_weights"] = unused
    if plan.tensors:
        document["selected"] = dict(plan.tensors)
    if plan.layout.copied:
        document["copied"] = copied_of(plan)
    document |= roles_of(plan)
    document["bytes_to_read"] = sum(work.bytes_to_read for work in passes)
    document["bytes_per_client"] = asdict(sizes)
    if measured:
        document["measured_first"] = [_measured(measurement) for measurement in measured]
    if plan.aggregation.chooses:
        document["chosen"] = len(plan.sources)
    document["shards"] = {"total": len(plan.shards)}
    document["function"] = {
        "memory_mib": spec.function.memory_mib,
        "predicted_peak_bytes": max(map(_peak, passes)),
        "timeout_seconds": spec.function.timeout_seconds,
    }
    if advice.memory_mib is not None:
        document["function"]["recommended_memory_mib"] = advice.memory_mib
    if plan.patch and QUANTIZATIONS[plan.patch.encoding].needs_long_parts:
        document["function"]["held_bytes"] = _held_bytes(plan)
    document["plan"] = {
        "parts": len(plan.parts),
        "part_bytes": plan.sizing.part_bytes,
        "range_bytes": plan.sizing.range_bytes,
        "prefetch": plan.sizing.prefetch,
        "is_streamed": plan.sizing.is_streamed,
    }
    document |= warnings_field(warnings_of(plan, config_warnings(output, spec)))
    if spec.secure is not None and plan.secure is not None:
        roster = spec.secure.roster
        terms = {"fingerprint": roster.fingerprint, "threshold": roster.threshold}
        document["secure"] = terms | {"streams": len(plan.secure.streams)}
    estimate = estimated(spec, passes, tuning, in_series=in_series)
    if estimate is not None:
        document["estimate"] = estimate
        if faster := higher_limits(spec, passes, estimate["seconds"], tuning, in_series=in_series):
            document["higher_limits"] = faster
    if advise:
        document["comparison"] = comparison(spec, passes, tuning, in_series=in_series)
    return document | recommended


def _planned_updates(plan: Plan, collected: Collected) -> dict[str, Any]:
    """Describe the updates that a plan uses and leaves out."""
    participants = []
    if collected.accepted:  # otherwise the plan's participants are only assumed
        for participant in plan.participants:
            row: dict[str, Any] = {"key": participant.key, "weight": participant.weight}
            if participant.own_weight is not None:
                row["own_weight"] = participant.own_weight
            participants.append(row | participant.lateness)
    updates = {
        "found": collected.found,
        "accepted": len(collected.accepted),
        "participants": participants,
        "rejected": [{"key": row.key, "reason": row.reason} for row in plan.rejected],
        "surplus": [{"key": row.key, "reason": row.reason} for row in plan.surplus],
        **attendance_of(collected),
    }
    if plan.ignored:
        updates["ignored"] = dict(plan.ignored)
    return updates


def _assumed_masks(spec: RoundSpec, survivors: int) -> SecurePlan | None:
    """Size a secure round for its costliest outcome: all other members drop out after Shares."""
    if spec.secure is None:
        return None
    roster = spec.secure.roster
    streams = (Stream("0" * 64, -1),) * (survivors * (1 + len(roster.members) - survivors))
    return SecurePlan(streams, roster.range, roster.total_weight, {})


def _without_plan(spec: RoundSpec, collected: Collected) -> dict[str, Any]:
    """Describe the updates of a round that has too few to be planned."""
    return {
        "succeeded": True,
        "reason": Reason.NO_QUORUM_YET,
        "message": f"no quorum yet: {no_quorum(spec, collected)}",
        "updates": {
            "found": collected.found,
            "accepted": len(collected.accepted),
            "participants": [
                {"key": accepted.update.key, "weight": accepted.weight}
                for accepted in collected.accepted
            ],
            "rejected": [
                {"key": rejected.key, "reason": rejected.reason} for rejected in collected.rejected
            ],
            "surplus": [],
            **attendance_of(collected),
            **({"ignored": dict(collected.ignored)} if collected.ignored else {}),
        },
    }


def _measured(plan: Plan) -> dict[str, Any]:
    """Describe a measuring pass, which precedes the aggregation."""
    return {
        "what": plan.work.name,
        "updates": len(plan.sources),
        "shards": len(plan.shards),
        "range_bytes": plan.sizing.range_bytes,
        "prefetch": plan.sizing.prefetch,
    }


def _held_bytes(plan: Plan) -> dict[str, int]:
    """Return the longest part of each kind of output, which a function holds at the same time."""
    kinds = {"model": OutputKind.MODEL, "state": OutputKind.STATE, "patch": OutputKind.PATCH}
    return {
        name: sum(max(output.sizes) for output in plan.outputs_of(kind))
        for name, kind in kinds.items()
    }


def _peak(plan: Plan) -> int:
    footprint = plan.tasks.footprint(plan.task_bytes)
    return footprint.predict_peak(_effective_sizing(plan), plan.tasks.width)


def _effective_sizing(plan: Plan) -> memory.Sizing:
    """Limit the prefetch depth to the reads of the largest shard: small rounds use less memory."""
    parts = max(last - first + 1 for first, last in plan.shards)
    reads = parts * -(-plan.sizing.part_bytes // plan.sizing.range_bytes) * len(plan.tasks.keys)
    return replace(plan.sizing, prefetch=min(plan.sizing.prefetch, max(1, reads - 1)))


def _message(spec: RoundSpec, collected: Collected, in_series: bool) -> str:
    limits = spec.updates
    accepted = len(collected.accepted)
    if accepted < limits.min_count:
        assumed = "the available updates" if accepted else "an update from every member"
        return f"no quorum yet: {no_quorum(spec, collected)}; planned with {assumed}"
    count = closing_count(spec, collected)
    if count is not None and accepted >= count:
        return "the round would start immediately"
    hint = "" if in_series else "; --no-wait (wait=False in Python) starts it immediately"
    awaited = f"{count or 'more'} updates"
    if collected.attendance is not None:
        awaited = describe_members(collected.attendance.awaited)
    return f"the round would wait up to {limits.deadline_seconds} s for {awaited}{hint}"
