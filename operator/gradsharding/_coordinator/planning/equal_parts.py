"""Adjust a plan so that the parts of each upload have equal sizes, where its layout allows that.

Cloudflare R2 completes an upload only if all parts but the last are equal and the last is no
larger. Part 1 includes the header, and the model and its state vectors share their part borders,
so the headers are padded until both have equal parts. Tensor data does not change.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding._coordinator.planning.sizing.memory import MAX_PARTS
from gradsharding_reducer.task import DTYPES, OutputKind

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._coordinator.planning.outputs.output_plan import OutputPlan
    from gradsharding._coordinator.planning.plan import Plan

ALIGNMENT = 16
"""Bytes. Keeps borders on the elements of every dtype, and the state of F64 on multiples of 8."""

MAX_PADDING = 1 << 20
"""Bytes that may be added to the header of a state vector."""


class _Cut(NamedTuple):
    parts: tuple[PlannedPart, ...]
    part_bytes: int


def part_sizes(plan: Plan) -> dict[str, list[int]]:
    """Return the size of each part that reducers upload, by output key."""
    return {output.key: output.sizes for output in plan.outputs}


def are_equal(sizes: Sequence[int]) -> bool:
    """Check that all parts but the last have one size, and that the last is no larger."""
    return len(sizes) < 2 or (len(set(sizes[:-1])) == 1 and sizes[-1] <= sizes[0])


def with_equal_parts(plan: Plan, min_state_part: int) -> Plan | None:
    """Partition the outputs of a plan into equal parts of about the planned size.

    Args:
        plan: A plan that writes outputs and has its parts.
        min_state_part: The minimum size of all parts of a state vector but the last.

    Returns:
        The adjusted plan, whose shards are still to be assigned. None if the parts are equal
        already, or if the layout does not allow equal parts.
    """
    if all(map(are_equal, part_sizes(plan).values())):
        return None
    if plan.files:
        return _with_equal_files(plan)
    for size in _candidate_sizes(plan, plan.model_file(1)):
        cut = _cut(plan, 0, plan.layout.size, plan.header_length, size)
        if cut is None:
            continue
        equal = replace(plan, parts=cut.parts)
        padded = _with_padding(equal, cut.part_bytes, min_state_part) if plan.vectors else equal
        if padded is not None:
            return padded
    return None


def _with_equal_files(plan: Plan) -> Plan | None:
    files = []
    for file in plan.outputs:
        parts = file.parts
        if not are_equal(file.sizes):
            cuts = (
                _cut(plan, file.parts[0].start, file.parts[-1].end, file.header_length, size)
                for size in _candidate_sizes(plan, file)
            )
            cut = next(filter(None, cuts), None)
            if cut is None:
                return None
            parts = cut.parts
        files.append(parts)
    return plan.with_file_parts(files)


def _candidate_sizes(plan: Plan, file: OutputPlan) -> list[int]:
    """List the planned size, then those to which a long header or a short state enlarged a part.

    A size above twice the planned one would leave too few parts for the shards.
    """
    planned = plan.sizing.part_bytes
    sizes = file.sizes
    header = file.header_length
    found = {planned, max(sizes[:-1]), max(sizes)}
    return sorted(size for size in found if planned <= size <= 2 * planned + header + ALIGNMENT)


def _cut(plan: Plan, start: int, end: int, header: int, size: int) -> _Cut | None:
    """Partition ``[start, end)`` after a header. Return None if a border would split an element."""
    size = _aligned(size)
    if size - header < plan.sizing.part_bytes // 2:
        return None  # part 1 would hold little or no data
    borders = range(start + size - header, end, size)
    runs = plan.layout.runs
    if len(borders) >= MAX_PARTS:
        return None
    for border in borders:
        index = bisect_right(runs, border, key=lambda run: run.end)
        # Copied tensors may follow the last run.
        if index < len(runs) and (border - runs[index].start) % DTYPES[runs[index].dtype]:
            return None
    edges = pairwise([start, *borders, end])
    return _Cut(tuple(PlannedPart(number, *edge) for number, edge in enumerate(edges, 1)), size)


def _with_padding(plan: Plan, size: int, min_state_part: int) -> Plan | None:
    """Pad the headers so that the state vectors have equal parts too."""
    natural = max(vector.header_length for vector in plan.vectors)
    excess = natural - _state_header(plan, min_state_part)
    if excess > 0 and len(plan.parts) > 2:
        # Part 1 of a vector is too long. A longer model header moves data out of it: an element has
        # 4 bytes of state and at most 8 in the model.
        header = _aligned(plan.header_length + 2 * excess)
        size += -(-(header - plan.header_length) // len(plan.parts))
        cut = _cut(plan, 0, plan.layout.size, header, size)
        if cut is None:
            return None
        plan = replace(plan, header_length=header, parts=cut.parts)
    length = max(natural, _state_header(plan, min_state_part))
    first, *rest = _state_spans(plan)
    if length - natural > min(MAX_PADDING, size // 2) or not all([first, *rest]):
        return None
    sizes = [length + first, *rest]
    if not are_equal(sizes) or any(part_size < min_state_part for part_size in sizes[:-1]):
        return None
    assert plan.base_model is not None
    lengths = {vector.key: length for vector in plan.vectors}
    return replace(plan, base_model=plan.base_model.with_each("header_length", lengths))


def _state_header(plan: Plan, min_state_part: int) -> int:
    """Return the header length that makes part 1 of a vector as long as part 2."""
    first, *rest = _state_spans(plan)[:2]
    return max(*rest, min_state_part + -min_state_part % 4) - first if rest else 0


def _state_spans(plan: Plan) -> list[int]:
    return [part.end - part.start for part in plan.outputs_of(OutputKind.STATE)[0].parts]


def _aligned(size: int) -> int:
    return size + -size % ALIGNMENT
