"""Validate that a task's patch matches its runs and parts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.encoding import BLOCK, QUANTIZATIONS, StoredIndex
from gradsharding_reducer.task.encoding_checks import check_table
from gradsharding_reducer.task.fields import DTYPES, Run, Treatment
from gradsharding_reducer.task.stretches import stretches

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding_reducer.document import Reader
    from gradsharding_reducer.encoding import Span
    from gradsharding_reducer.task.fields import Part, Patch


def check_patch(
    patch: Patch, runs: Sequence[Run], treatments: str, parts: Sequence[Part], reader: Reader
) -> None:
    """Check that folding the model's parts writes every byte of the patch's parts exactly once.

    Runs, treatments and part numbers must already be validated. Raises ContractError.
    """
    for span in patch.spans:
        if span.encoding != span.dtype and span.encoding not in QUANTIZATIONS:
            raise reader.fail(
                f".server.patch.spans: the span at {span.start} cannot store {span.dtype!r:.80} "
                f"as {span.encoding!r:.80}"
            )
    check_table("server.patch.spans", patch.spans, reader)
    index, start, end = StoredIndex(patch.spans), parts[0].start, parts[-1].end
    covered = [Run(span.dtype, span.start, span.end) for span in patch.spans]
    if list(stretches(covered, start, end)) != list(stretches(runs, start, end)):
        raise reader.fail(".server.patch.spans must cover the same bytes as the runs")
    for number, run in enumerate(runs):
        if max(run.start, start) >= min(run.end, end):
            continue
        is_combined = not treatments or treatments[number] == Treatment.COMBINED
        for span in index.overlapping(max(run.start, start), min(run.end, end)):
            if span.dtype != run.dtype:
                raise reader.fail(f".server.patch.spans: the run at {run.start} is {run.dtype}")
            if span.encoding in QUANTIZATIONS and not (
                is_combined and _is_border(span, run.start) and _is_border(span, run.end)
            ):
                raise reader.fail(
                    f".server.patch.spans: the quantized span at {span.start} must consist of "
                    f"combined runs of whole blocks, unlike the run at {run.start}"
                )
    for own, part in zip(patch.output.parts, parts, strict=True):
        low, high = index.range(part.start, part.end) if part.start < part.end else (0, 0)
        if own.end - own.start != high - low or (low < high and own.start != low):
            raise reader.fail(
                f".server.patch.output.parts: part {own.number} is not aligned with the model's part"
            )
        for border in (part.start, part.end):
            for span in index.overlapping(border, border):
                if span.encoding in QUANTIZATIONS and not _is_border(span, border):
                    raise reader.fail(
                        f".parts: part {part.number} splits a block of the patch at {border}"
                    )


def _is_border(span: Span, offset: int) -> bool:
    """Check whether one of a span's quantization blocks starts or ends at a canonical offset."""
    is_aligned = (offset - span.start) % (BLOCK * DTYPES[span.dtype]) == 0
    return offset == span.end or (span.start <= offset < span.end and is_aligned)
