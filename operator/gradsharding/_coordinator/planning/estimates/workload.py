"""Describe one revision of a round as the cost model's input."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from gradsharding._coordinator.planning.estimates.cost import Work
from gradsharding._coordinator.planning.estimates.traffic import planned_bytes
from gradsharding._coordinator.planning.inputs.sampling import (
    SAMPLED_TENSORS,
    is_large_float,
    samples_updates,
)
from gradsharding_reducer.task import QUANTIZATIONS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gradsharding._coordinator.planning.plan import Plan
    from gradsharding._coordinator.planning.sizing.tuning import Tuning
    from gradsharding_reducer.task import Span


def workload(plan: Plan, timeout_seconds: int, tuning: Tuning, *, in_series: bool = False) -> Work:
    """Describe one pass. What clients and the series do is counted only in the last one.

    The plan needs no shards yet, and parts only if it writes a patch.
    """
    # A round that needs no disk is not compared with sizes that would need one.
    allows_files = tuning.allows_files and plan.sizing.has_parts_in_files
    sent = () if plan.measuring else plan.participants
    sizes = None if plan.measuring else planned_bytes(plan)
    combined = plan.layout.bytes_combined
    opens_next_round = in_series and not plan.measuring
    return Work(
        plan.layout.size,
        plan.header_length,
        len(plan.sources),
        timeout_seconds,
        tasks=plan.tasks,
        tuning=replace(tuning, allows_files=allows_files),
        clients=len(sent),
        folders=tuple(len(participant.files) for participant in sent if participant.files),
        method=plan.work,
        read_bytes=plan.bytes_to_read,
        files=len(plan.files),
        saved_bytes=sum(combined - (source.encoded_bytes or combined) for source in plan.sources),
        update_bytes=sizes.upload if sizes else None,
        patch_bytes=sizes.download if sizes and sizes.is_patch else 0,
        opens_next_round=opens_next_round,
        writes_site_record=opens_next_round and plan.allows_site_record,
        shares_view=not (in_series or plan.measuring or plan.files),
        samples=0 if plan.measuring else _sample_reads(plan),
        decoded=_decoded_values(plan),
        quantized=_quantized_values(plan.patch_layout.spans if plan.patch_layout else ()),
    )


def _sample_reads(plan: Plan) -> int:
    is_clipped = plan.max_norm is not None
    if not samples_updates(plan.aggregation, is_clipped=is_clipped, is_secure=bool(plan.secure)):
        return 0
    large = sum(is_large_float(tensor.dtype, tensor.shape) for tensor in plan.layout.combined)
    return min(large, SAMPLED_TENSORS) * (len(plan.participants) + (plan.base_model is not None))


def _decoded_values(plan: Plan) -> Counter[str]:
    """Count the quantized values of all sources. Thousands of them may share one span table."""
    sources_by_table = Counter(plan.encodings.numbers)
    values = Counter[str]()
    for number, spans in enumerate(plan.encodings.tables):
        for encoding, count in _quantized_values(spans).items():
            values[encoding] += count * sources_by_table[number]
    return values


def _quantized_values(spans: Iterable[Span]) -> Counter[str]:
    values = Counter[str]()
    for span in spans:
        if span.encoding in QUANTIZATIONS:
            values[span.encoding] += span.elements
    return values
