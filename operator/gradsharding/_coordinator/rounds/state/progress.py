"""Derive finished parts, missing parts and invalid updates from a revision's records. No I/O.

Each record groups the sources by their quantized bytes within its own parts. Two sources are equal
if no record separates them. The vote is therefore between whole updates, and its outcome does not
depend on parts, shards or repeated invocations.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import Tensor
from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate
from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.sizing.memory import MAX_PARTS
from gradsharding._coordinator.rounds.state import custom_faults
from gradsharding.api.fields import describe_value
from gradsharding.errors.reason import Reason
from gradsharding.formats.tensor_roles import is_identifier
from gradsharding_reducer.task import DTYPES, BadKind, FaultKind, PartResult, ReduceResult

BAD_VALUE_DESCRIPTIONS = {
    BadKind.NON_FINITE: "a value that is not finite",
    BadKind.OUT_OF_RANGE: "an integer beyond ±2^53",
    BadKind.NOT_BOOL: "a BOOL that is neither 0 nor 1",
    BadKind.TOO_LARGE: "a value beyond ±2^480 (too large for a sum of squares)",
    BadKind.SCALE_NOT_FINITE: "a block whose scale is not finite",
    BadKind.OVERFLOWS_OUTPUT: "a value that is too large for the output's dtype",
}

LARGEST_SUM = 2.0**1000
"""Limit on a part's sum of squares, so that the total over 10,000 parts and all compared updates
stays finite. Values are at most 2^480, so no real part has enough elements to reach it."""

COUNTED: tuple[tuple[float, ...], ...] = ((),)
"""Sentinel for sums that ``measured.py`` has validated and counted. It is compared by identity,
because a record could contain an equal value."""

REMEDY = "keep quantized weights frozen and train adapters, or dequantize them before saving"
IDENTIFIER_REMEDY = (
    "give all sites and the initial model the same labels or indices, or start again and leave the "
    "tensor out with --exclude or spec.updates.tensors, or rename it if it holds counts"
)


@dataclass(frozen=True, slots=True)
class Progress:
    """The combined records of a plan."""

    reported: Mapping[int, PartResult]
    """The latest result of each planned part of the model, by part number."""
    missing: Mapping[int, tuple[PlannedPart, ...]]
    """The first contiguous run of missing parts of each unfinished shard."""
    bad: Mapping[int, tuple[int, BadKind]]
    """The canonical offset and the kind of each participant's first bad value, by its index."""
    faults: Mapping[FaultKind, int]
    """The first canonical offset of each kind of fault. Meaningful only while ``bad`` is empty."""
    records: tuple[ReduceResult, ...]
    shards: int
    """Number of shards in the plan."""
    state: tuple[Mapping[int, PartResult], ...] = ()
    """Part results of each state vector, then of the patch. One invocation writes a part of all."""

    @property
    def complete(self) -> bool:
        """Whether every shard has finished."""
        return not self.missing

    def etags(self, output: int = 0) -> dict[int, str]:
        """Map an output's uploaded part numbers to ETags, for CompleteMultipartUpload."""
        reported = self.state[output - 1] if output else self.reported
        return {number: part.etag for number, part in reported.items() if part.etag is not None}

    @property
    def shards_reported(self) -> int:
        """Number of shards without missing parts."""
        return self.shards - len(self.missing)


def progress(plan: Plan, digest: str, records: Iterable[ReduceResult]) -> Progress:
    """Combine the records with this plan's digest. Late records of other plans are ignored."""
    matching = sorted(
        (
            numbered(plan, stored)
            for stored in records
            if stored.plan == digest and is_within(plan, stored)
        ),
        key=lambda stored: stored.finished,
    )
    count = 1 if plan.measuring else 1 + len(plan.companions)
    outputs: list[dict[int, PartResult]] = [{} for _ in range(count)]
    bad: dict[int, tuple[int, BadKind]] = {}
    faults: dict[FaultKind, int] = {}
    for record in matching:
        for number, parts in _by_number(record).items():
            if (
                1 <= number <= len(plan.parts)
                and parts.keys() == set(range(count))
                and has_valid_sums(plan, parts[0])
            ):
                for output, part in parts.items():
                    outputs[output][number] = part
        for value in record.bad:
            if value.source < len(plan.sources):
                first = bad.get(value.source)
                if first is None or value.offset < first[0]:
                    bad[value.source] = (value.offset, value.kind)
        for fault in record.faults:
            faults[fault.kind] = min(fault.offset, faults.get(fault.kind, fault.offset))
    missing = {}
    for shard in range(len(plan.shards)):
        unreported = first_missing(plan.shard_parts(shard), outputs[0])
        if unreported:
            missing[shard] = unreported
    if not missing:
        differing, undecided = compare(plan, matching, bad)
        bad |= {source: (at, BadKind.QUANTIZED_DIFFERS) for source, at in differing.items()}
        if undecided is not None:
            faults[FaultKind.QUANTIZED_DISAGREES] = undecided
    reported, *state = outputs
    return Progress(reported, missing, bad, faults, tuple(matching), len(plan.shards), tuple(state))


def fully_uploaded(records: Iterable[ReduceResult]) -> list[ReduceResult]:
    """Keep the records that can complete an output.

    A custom function may fail in a late invocation only, after the outcome Complete is stored. The
    store would join the remaining parts of such a record into a truncated output.
    """
    return [record for record in records if all(part.etag is not None for part in record.parts)]


def is_within(plan: Plan, record: ReduceResult) -> bool:
    """Return whether all offsets in a record are within the model, as a reducer's always are."""
    offsets = [bad_value.offset for bad_value in record.bad] + [
        fault.offset for fault in record.faults
    ]
    offsets += [variant.offset for variant in record.variants]
    return all(offset < plan.layout.size for offset in offsets)


def has_valid_sums(plan: Plan, part: PartResult) -> bool:
    """Return whether a part has a plausible sum of squares for each quantity the plan measures.

    The store may contain records that no reducer wrote.
    """
    measuring = plan.measuring
    if measuring is None or part.sums is COUNTED:
        return True
    return (
        part.sums is not None
        and len(part.sums) == measuring.quantities(len(plan.sources))
        and all(map(_is_sum_of_squares, part.sums))
    )


def _is_sum_of_squares(floats: Sequence[float]) -> bool:
    """Return whether the floats sum to a value that can safely be added to other parts."""
    return (
        all(abs(term) <= LARGEST_SUM for term in floats) and 0.0 <= math.fsum(floats) <= LARGEST_SUM
    )


def is_measured(value: float) -> bool:
    """Return whether a value is a plausible total: not negative, and small enough to add."""
    return 0.0 <= value <= LARGEST_SUM * MAX_PARTS


def numbered(plan: Plan, record: ReduceResult) -> ReduceResult:
    """Convert a record's part numbers, which start at 1 in each file, to those of the plan."""
    if not plan.files or record.shard >= len(plan.shards):
        return record
    before = plan.parts_before(plan.shards[record.shard][0])
    parts = tuple(replace(part, number=before + part.number) for part in record.parts)
    return replace(record, parts=parts)


def _by_number(record: ReduceResult) -> dict[int, dict[int, PartResult]]:
    """Index a record's parts by number, then by output."""
    found: dict[int, dict[int, PartResult]] = {}
    for part in record.parts:
        found.setdefault(part.number, {})[part.output] = part
    return found


def first_missing(
    parts: Sequence[PlannedPart], reported: Mapping[int, PartResult]
) -> tuple[PlannedPart, ...]:
    """Return the first contiguous run of parts without a result."""
    run: list[PlannedPart] = []
    for part in parts:
        if part.number not in reported:
            run.append(part)
        elif run:
            break
    return tuple(run)


def _compared(tensor: Tensor) -> tuple[str, str]:
    """Describe the values of a tensor that must be equal in all updates, and the way out."""
    if is_identifier(tensor.name, tensor.dtype):
        return "identifiers", IDENTIFIER_REMEDY
    return "quantized weights", REMEDY


def bad_updates(plan: Plan, bad: Mapping[int, tuple[int, BadKind]]) -> tuple[ExcludedUpdate, ...]:
    """List the updates to exclude, each with the location of its first bad value.

    The reason notes when all updates share that value, since no single client is then at fault.
    """
    count = len(plan.sources)
    shared = (
        f", as do all {count} updates"
        if len(bad) == count > 1 and len(set(bad.values())) == 1
        else ""
    )
    rows = []
    for index in sorted(bad):
        offset, kind = bad[index]
        participant = plan.sources[index]
        if kind is BadKind.QUANTIZED_DIFFERS:
            others = "the base model" if plan.base_model else "most updates"
            tensor = plan.layout.tensor_at(offset)
            what, remedy = _compared(tensor)
            reason = (
                f"has {what} that differ from those of {others}, from tensor "
                f"{describe_value(tensor.name)} on: {remedy}"
            )
        else:
            tensor = plan.layout.tensor_at(offset)
            what = BAD_VALUE_DESCRIPTIONS[kind]
            if kind is BadKind.OVERFLOWS_OUTPUT:
                what += f" ({tensor.dtype})"
            where = describe_offset(plan, offset)
            if participant.spans:  # its bytes are not at the output's offsets
                element = (offset - tensor.start) // DTYPES[tensor.dtype]
                where = f"tensor {tensor.name!r:.200} at element {element}"
            reason = f"contains {what} in {where}{shared}"
        rows.append(ExcludedUpdate(participant.key, participant.etag, reason))
    return tuple(rows)


def describe_offset(plan: Plan, offset: int) -> str:
    """Name the tensor and element at a canonical offset."""
    tensor = plan.layout.tensor_at(offset)
    return f"tensor {tensor.name!r:.200} at byte {offset - tensor.start}"


def fault_message(
    plan: Plan, faults: Mapping[FaultKind, int], records: Iterable[ReduceResult] = ()
) -> tuple[Reason, str]:
    """Return the reason and message of the first fault. ``records`` explain a function's failure."""
    kind, offset = min(faults.items(), key=lambda item: item[1])
    where = describe_offset(plan, offset)
    function = plan.method.custom
    if function is not None and kind in custom_faults.KINDS:
        return custom_faults.describe(function, kind, where, records)
    if kind is FaultKind.BASE_NOT_FINITE:
        return (
            Reason.BASE_UNUSABLE,
            (
                f"the base model contains NaN, or an infinity that the updates do not share, in "
                f"{where}: start from a different model"
            ),
        )
    if kind is FaultKind.STATE_NOT_FINITE:
        return (
            Reason.STATE_UNUSABLE,
            (
                f"the optimizer state contains a value that is not finite for {where}: omit "
                "spec.aggregation.state to start from zeros"
            ),
        )
    if kind is FaultKind.DIVERGED and plan.patch is not None:
        dtype = plan.layout.tensor_at(offset).dtype
        rate = (
            "spec.aggregation.serverLearningRate"
            if plan.aggregation.steps
            else "the clients' learning rate"
        )
        return (
            Reason.DIVERGED,
            (
                f"the step in {where} is too large for the model's dtype ({dtype}), "
                "or for the F32 that holds the patch's scales and the state: check that the "
                f"updates are deltas, or lower {rate}"
            ),
        )
    if kind is FaultKind.DIVERGED and not plan.aggregation.steps:
        return (
            Reason.DIVERGED,
            (
                f"adding the aggregate to the base model overflows in {where}: check that the "
                "updates are deltas, and lower the clients' learning rate"
            ),
        )
    if kind is FaultKind.DIVERGED:
        return (
            Reason.DIVERGED,
            (
                f"the server optimizer step overflows in {where}: lower "
                "spec.aggregation.serverLearningRate"
            ),
        )
    if kind is FaultKind.QUANTIZED_DISAGREES:
        what, remedy = _compared(plan.layout.tensor_at(offset))
        return (
            Reason.QUANTIZED_DISAGREES,
            (
                f"the updates disagree in {where}, {what} cannot be averaged, and no "
                f"majority has the same ones: {remedy}"
            ),
        )
    if kind is FaultKind.BOOL_DISAGREES:
        return (
            Reason.BOOL_DISAGREES,
            (
                f"the updates disagree in {where}, and booleans cannot be averaged: send the same "
                "mask from all clients"
            ),
        )
    return (
        Reason.OVERFLOW,
        f"the weighted sum overflows float64 in {where}: scale the updates or send F32",
    )


class ComparisonOutcome(NamedTuple):
    """The outcome of the comparison, with the canonical offsets at which differences start."""

    differing: Mapping[int, int]
    """The sources that differ from the reference, by index."""
    undecided: int | None = None
    """Set if there is neither a base nor a strict majority."""


def compare(
    plan: Plan, records: Iterable[ReduceResult], invalid: Collection[int]
) -> ComparisonOutcome:
    """Evaluate the records of a complete revision. ``invalid`` sources have no vote."""
    count = len(plan.sources)
    has_base = plan.base_model is not None
    groups: dict[int, list[tuple[int, int]]] = {}
    offsets: dict[int, int] = {}
    for number, record in enumerate(records):
        for variant in record.variants:
            if variant.source < count + has_base:
                groups.setdefault(variant.source, []).append((number, variant.group))
                known = offsets.get(variant.source, variant.offset)
                offsets[variant.source] = min(known, variant.offset)
    voters = [source for source in range(count) if source not in invalid]
    if not groups or not voters:
        return ComparisonOutcome({})
    classes = [tuple(groups.get(source, ())) for source in range(count + 1)]
    reference = count  # the base
    if not has_base:
        winner, votes = Counter(classes[source] for source in voters).most_common(1)[0]
        if 2 * votes <= len(voters):
            return ComparisonOutcome({}, min(offsets.values()))
        reference = classes.index(winner)
    # Offsets are relative to the first source. Two sources are equal before the earlier of theirs.
    return ComparisonOutcome(
        {
            source: min(
                offsets[compared] for compared in (source, reference) if compared in offsets
            )
            for source in voters
            if classes[source] != classes[reference]
        }
    )
