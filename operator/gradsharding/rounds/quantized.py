"""Find the updates whose quantized tensors differ from the base's or the majority's. No I/O.

Each record groups the sources by their quantized bytes within its own parts. Two sources are equal
if no record separates them. The vote is therefore between whole updates, and its outcome does not
depend on parts, shards or repeated invocations.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from gradsharding.planning.plan import Plan
    from gradsharding_reducer.task import ReduceResult

REMEDY = "keep quantized weights frozen and train adapters, or dequantize them before saving"


class Comparison(NamedTuple):
    """The outcome of the comparison, with the canonical offsets at which differences start."""

    differing: Mapping[int, int]
    """The sources that differ from the reference, by index."""
    undecided: int | None = None
    """Set if there is neither a base nor a strict majority."""


def compare(plan: Plan, records: Iterable[ReduceResult], invalid: Collection[int]) -> Comparison:
    """Evaluate the records of a complete revision. ``invalid`` sources have no vote."""
    count = len(plan.sources)
    has_base = plan.server is not None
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
        return Comparison({})
    classes = [tuple(groups.get(source, ())) for source in range(count + 1)]
    reference = count  # the base
    if not has_base:
        winner, votes = Counter(classes[source] for source in voters).most_common(1)[0]
        if 2 * votes <= len(voters):
            return Comparison({}, min(offsets.values()))
        reference = classes.index(winner)
    # Offsets are relative to the first source. Two sources are equal before the earlier of theirs.
    return Comparison(
        {
            source: min(offsets[one] for one in (source, reference) if one in offsets)
            for source in voters
            if classes[source] != classes[reference]
        }
    )
