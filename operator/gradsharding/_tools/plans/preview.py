"""Plan a round from the updates that exist now, and describe the plan as a JSON object."""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import cast

from gradsharding._coordinator.execution.functions import with_default_concurrency
from gradsharding._coordinator.planning.estimates.traffic import planned_bytes
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.inputs.secure import SecurePlan
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import assumed_plan, check_patch, expected
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.rounds.collection.collect import Collector, closing_count
from gradsharding._coordinator.rounds.collection.config_files import (
    config_bytes,
    config_files,
    config_warnings,
)
from gradsharding._coordinator.rounds.collection.propose import no_quorum, propose, quorum_failure
from gradsharding._coordinator.rounds.forecast import KnownInputs
from gradsharding._coordinator.rounds.reading.base_model import BaseInputs, read_base_inputs
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.rules.manifest import copied_of, roles_of
from gradsharding._coordinator.rounds.state.warnings import warnings_of
from gradsharding._shared.store import Bucket
from gradsharding._tools.plans.estimates import comparison, estimated, higher_limits
from gradsharding._tools.plans.function_size import SizeAdvice, advise_size, expected_updates
from gradsharding._tools.plans.plan_document import (
    MeasuringPass,
    OutputSection,
    ParticipantRow,
    PlanDocument,
    TrafficSection,
    UpdatesSection,
)
from gradsharding._tools.plans.site_needs import UnplannedRound
from gradsharding._tools.plans.storage import planned_storage
from gradsharding.api.platforms import declared
from gradsharding.api.spec import RoundSpec, cli_uid
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.masks import Stream
from gradsharding_reducer.task import QUANTIZATIONS, OutputKind

_NEEDS_MODEL = (
    "An estimate needs one valid update, or a model in the store: name it in spec.initialModel "
    "of a series, or in spec.updates.model of a round."
)


def preview(
    spec: RoundSpec,
    updates: Bucket,
    output: Bucket,
    advise: bool = False,
    tuning: Tuning = DEFAULT,
    number: int | None = None,
    profile: str | None = None,
    *,
    estimate: bool = False,
) -> PlanDocument:
    """Plan a round on open buckets without writing anything.

    Args:
        spec: The round.
        updates: The bucket of the updates.
        output: The bucket of the output.
        advise: Add estimates for other Lambda sizes under `comparison`.
        tuning: Limits for partitioning the round.
        number: The round's number, if it belongs to a series.
        profile: The AWS profile to name in a recommended command.
        estimate: Size the round for all expected updates, even if none has arrived.

    Returns:
        The object that `gradsharding plan --json` prints.

    Raises:
        RoundFailed: No update is valid, or the round does not fit its functions.
        StoreError: The store is unreachable or denies access.
    """
    spec = with_default_concurrency(spec, updates, declared(spec.function.platform).capabilities)
    if spec.secure is not None:
        needed = max(spec.updates.min_count, spec.secure.roster.threshold)
        spec = replace(spec, updates=replace(spec.updates, min_count=needed))
    limits = spec.updates
    base = read_base_inputs(output, spec, None)
    config = config_files(output, spec)
    if base is not None:
        check_patch(spec, base.layout, base.plan, tuning)
    collector = Collector.of(updates, spec, tuning.max_listed, output)
    opened = base.opened if base else None
    collected = collector.collect(base.layout if base else None, spec.members, base=opened)
    in_series = number is not None
    is_on_lambda = spec.function.aws_lambda is not None
    inputs = None
    if estimate or is_on_lambda:
        layout = base.layout if base else collected.layout or collector.expected.layout()
        if layout is not None:
            inputs = KnownInputs(spec, tuning, collected, base, layout)
    advice = SizeAdvice()
    if inputs is not None and is_on_lambda:
        advice = advise_size(inputs, in_series=in_series, profile=profile)
    predicted = _predicted_plan(inputs) if estimate and inputs is not None else None
    if predicted is None and not collected.accepted and spec.secure is None:
        raise _no_update_error(spec, collected, advice, estimate)
    try:
        first = predicted or _present_plan(spec, collected, base, tuning)
        passes = expected(first, spec, tuning)
    except RoundFailed as error:
        # The method may need more updates than have arrived.
        if error.reason != Reason.QUORUM_NOT_MET or len(collected.accepted) >= limits.min_count:
            raise
        return _with_advice(_without_plan(spec, collected), advice)

    plan = passes[-1]
    count = len(first.participants) if predicted else None
    has_quorum = len(collected.accepted) >= limits.min_count
    document: PlanDocument = {
        "succeeded": True,
        "reason": Reason.PLANNED if has_quorum else Reason.NO_QUORUM_YET,
        "message": _message(spec, collected, in_series, count),
        "output": _output(spec, plan, output, config),
        "updates": _found_updates(collected) if predicted else _planned_updates(plan, collected),
    }
    if count is not None:
        document["expected_updates"] = count
    if unused := collector.wanted.unused(collected):
        document["updates"]["unused_weights"] = unused
    stored_updates = count or collected.found or len(plan.participants)
    document["storage"] = planned_storage(plan, stored_updates, config_bytes(output, spec))
    _add_tensors(document, plan)
    _add_work(document, spec, passes, advice)
    if warnings := warnings_of(plan, config_warnings(output, spec)):
        document["warnings"] = [warning.to_json() for warning in warnings]
    if spec.secure is not None and plan.secure is not None:
        document["secure"] = {
            "fingerprint": spec.secure.roster.fingerprint,
            "threshold": spec.secure.roster.threshold,
            "streams": len(plan.secure.streams),
        }
    if cost := estimated(spec, passes, tuning, in_series=in_series):
        document["estimate"] = cost
        if faster := higher_limits(spec, passes, cost["seconds"], tuning, in_series=in_series):
            document["higher_limits"] = faster
    if advise:
        document["comparison"] = comparison(spec, passes, tuning, in_series=in_series)
    return _with_advice(document, advice)


def _predicted_plan(inputs: KnownInputs) -> Plan | None:
    """Plan for all expected updates, or return None if they have arrived."""
    count = expected_updates(inputs)
    return inputs.plan(count) if count > len(inputs.collected.accepted) else None


def _present_plan(
    spec: RoundSpec, collected: Collected, base: BaseInputs | None, tuning: Tuning
) -> Plan:
    if base is not None and not collected.accepted:  # the base fixes a masked file's layout
        return assumed_plan(spec, base.layout, base.plan, tuning)
    masks = _assumed_masks(spec, len(collected.accepted))
    return propose(spec, cli_uid(spec), collected, tuning, base.plan if base else None, masks)


def _no_update_error(
    spec: RoundSpec, collected: Collected, advice: SizeAdvice, estimate: bool
) -> RoundFailed:
    failure = quorum_failure(spec, collected)
    if estimate:
        return RoundFailed(failure.reason, f"{failure.message.removesuffix('.')}. {_NEEDS_MODEL}")
    if advice.misfit:
        return RoundFailed(failure.reason, advice.added_to(failure.message))
    return UnplannedRound(failure, recommended=advice.change) if advice.change else failure


def _with_advice(document: PlanDocument, advice: SizeAdvice) -> PlanDocument:
    document["message"] = advice.added_to(document["message"])
    if advice.change:
        document["recommended"] = advice.change
    return document


def _output(spec: RoundSpec, plan: Plan, bucket: Bucket, config: list[str]) -> OutputSection:
    output: OutputSection = {
        "bucket": spec.output.bucket,
        "key": spec.output.key,
        "bytes": planned_bytes(plan).model,
        "exists": bucket.stat(spec.output.key) is not None,
    }
    if plan.vectors:
        output["state"] = [vector.key for vector in plan.vectors]
    if plan.patch:
        output["patch"] = plan.patch.key
    if config:
        output["config"] = config
    if plan.files:
        output["files"] = [file.key for file in plan.files]
    return output


def _add_tensors(document: PlanDocument, plan: Plan) -> None:
    """Count the tensors, and describe those that are not aggregated like weights."""
    document["tensors"] = len(plan.layout.tensors)
    if plan.tensors:
        document["selected"] = dict(plan.tensors)
    if plan.layout.copied:
        document["copied"] = copied_of(plan)
    document.update(cast(PlanDocument, roles_of(plan)))


def _add_work(
    document: PlanDocument, spec: RoundSpec, passes: Sequence[Plan], advice: SizeAdvice
) -> None:
    """Describe the traffic, the shards and each function's memory."""
    *measured, plan = passes
    document["bytes_to_read"] = sum(work.bytes_to_read for work in passes)
    document["bytes_per_client"] = cast(TrafficSection, asdict(planned_bytes(plan)))
    if measured:
        document["measured_first"] = [_measured(measurement) for measurement in measured]
    if plan.aggregation.chooses:
        document["chosen"] = len(plan.sources)
    document["shards"] = {"total": len(plan.shards)}
    document["function"] = {
        "memory_mib": spec.function.memory_mib,
        "predicted_peak_bytes": max(_peak(work, spec.function.memory_mib) for work in passes),
        "timeout_seconds": spec.function.timeout_seconds,
    }
    if advice.memory_mib is not None:
        document["function"]["recommended_memory_mib"] = advice.memory_mib
    if plan.patch and QUANTIZATIONS[plan.patch.encoding].needs_long_parts:
        document["function"]["held_bytes"] = _held_bytes(plan)
    if _effective_sizing(plan, spec.function.memory_mib).has_second_buffer:
        document["function"]["has_second_buffer"] = True
    if disk_mib := plan.disk_mib(spec.function.memory_mib):
        document["function"]["disk_mib"] = disk_mib
        document["function"]["memory_mib_without_files"] = plan.memory_mib_without_files
    document["plan"] = {
        "parts": len(plan.parts),
        "part_bytes": plan.sizing.part_bytes,
        "range_bytes": plan.sizing.range_bytes,
        "prefetch": plan.sizing.prefetch,
        "is_streamed": plan.sizing.is_streamed,
    }


def _found_updates(collected: Collected) -> UpdatesSection:
    """Describe the updates in the store, before a plan has chosen among them."""
    updates: UpdatesSection = {
        "found": collected.found,
        "accepted": len(collected.accepted),
        "participants": [
            {"key": accepted.update.key, "weight": accepted.weight}
            for accepted in collected.accepted
        ],
        "rejected": [{"key": row.key, "reason": row.reason} for row in collected.rejected],
        "surplus": [],
    }
    if collected.attendance is not None:
        updates["members"] = list(collected.attendance.members)
        updates["absent"] = list(collected.attendance.absent)
    if collected.ignored:
        updates["ignored"] = dict(collected.ignored)
    return updates


def _planned_updates(plan: Plan, collected: Collected) -> UpdatesSection:
    """Describe the updates that a plan uses and leaves out."""
    updates = _found_updates(collected)
    if collected.accepted:  # otherwise the plan's participants are only assumed
        updates["participants"] = [_participant(participant) for participant in plan.participants]
    updates["rejected"] = [{"key": row.key, "reason": row.reason} for row in plan.rejected]
    updates["surplus"] = [{"key": row.key, "reason": row.reason} for row in plan.surplus]
    return updates


def _participant(participant: Participant) -> ParticipantRow:
    row: ParticipantRow = {"key": participant.key, "weight": participant.weight}
    if participant.own_weight is not None:
        row["own_weight"] = participant.own_weight
    return row | cast(ParticipantRow, participant.lateness)


def _assumed_masks(spec: RoundSpec, survivors: int) -> SecurePlan | None:
    """Size a secure round for its costliest outcome: all other members drop out after Shares."""
    if spec.secure is None:
        return None
    roster = spec.secure.roster
    streams = (Stream("0" * 64, -1),) * (survivors * (1 + len(roster.members) - survivors))
    return SecurePlan(streams, roster.range, roster.total_weight, {})


def _without_plan(spec: RoundSpec, collected: Collected) -> PlanDocument:
    """Describe the updates of a round that has too few to be planned."""
    return {
        "succeeded": True,
        "reason": Reason.NO_QUORUM_YET,
        "message": f"no quorum yet: {no_quorum(spec, collected)}",
        "updates": _found_updates(collected),
    }


def _measured(plan: Plan) -> MeasuringPass:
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


def _peak(plan: Plan, memory_mib: int) -> int:
    footprint = plan.tasks.footprint(plan.task_bytes)
    return footprint.predict_peak(_effective_sizing(plan, memory_mib), plan.tasks.width)


def _effective_sizing(plan: Plan, memory_mib: int) -> memory.Sizing:
    """Return what the largest shard uses: any second buffer, and no more prefetches than reads."""
    parts = max(last - first + 1 for first, last in plan.shards)
    reads = parts * -(-plan.sizing.part_bytes // plan.sizing.range_bytes) * len(plan.tasks.keys)
    sizing = plan.fitted(memory_mib) or plan.sizing
    if parts > 1:
        sizing = plan.with_second_buffer(sizing, memory_mib)
    return replace(sizing, prefetch=min(sizing.prefetch, max(1, reads - 1)))


def _message(spec: RoundSpec, collected: Collected, in_series: bool, assumed: int | None) -> str:
    """Say when the round would start, and how many updates are ``assumed``, if any."""
    prediction = f"; planned with all expected updates ({assumed})" if assumed else ""
    if len(collected.accepted) >= spec.updates.min_count:
        return _describe_start(spec, collected, in_series) + prediction
    inputs = "the available updates" if collected.accepted else "an update from every member"
    basis = prediction or f"; planned with {inputs}"
    return f"no quorum yet: {no_quorum(spec, collected)}{basis}"


def _describe_start(spec: RoundSpec, collected: Collected, in_series: bool) -> str:
    limits = spec.updates
    accepted = len(collected.accepted)
    count = closing_count(spec, collected)
    if count is not None and accepted >= count:
        return "the round would start immediately"
    hint = "" if in_series else "; --no-wait (wait=False in Python) starts it immediately"
    awaited = f"{count or 'more'} updates"
    if collected.attendance is not None:
        awaited = describe_members(collected.attendance.awaited)
    return f"the round would wait up to {limits.deadline_seconds} s for {awaited}{hint}"
