"""Validate a task's span tables, so that a fold can trust the offsets that follow from them."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Protocol

from gradsharding_reducer.encoding import FLOATS, QUANTIZATIONS, StoredIndex
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.task.fields import DTYPES, Treatment

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding_reducer.document import Reader
    from gradsharding_reducer.encoding import Span
    from gradsharding_reducer.task.fields import Method, Part, Run, ServerStep, Source


class EncodedTask(Protocol):
    """The fields of a ReduceTask that these checks read."""

    @property
    def method(self) -> Method: ...
    @property
    def sources(self) -> tuple[Source, ...]: ...
    @property
    def runs(self) -> Sequence[Run]: ...
    @property
    def parts(self) -> tuple[Part, ...]: ...
    @property
    def server(self) -> ServerStep | None: ...
    @property
    def treatments(self) -> str: ...
    @property
    def encodings(self) -> tuple[tuple[Span, ...], ...]: ...


def check_encodings(task: EncodedTask, reader: Reader) -> None:
    """Validate the span tables and the references to them. Raises ContractError.

    The task's runs and parts must already be validated.
    """
    for i, source in enumerate(task.sources):
        if source.encoding is not None and source.encoding >= len(task.encodings):
            raise reader.fail(f".sources[{i}].encoding refers to a table that is not listed")
    others = () if task.server is None else (task.server.base, *task.server.vectors)
    if any(source.encoding is not None for source in others):
        raise reader.fail(".server: only updates may have an encoding")
    if task.encodings and not any(map(METHODS[task.method.name].takes, FLOATS)):
        raise reader.fail(f".encodings: {task.method.name} does not support encoded updates")
    for i, spans in enumerate(task.encodings):
        check_table(f"encodings[{i}].spans", spans, reader)
        _check_coverage(f"encodings[{i}].spans", spans, task, reader)


def check_table(where: str, spans: Sequence[Span], reader: Reader) -> None:
    """Check that each span is valid and follows the one before. Raises ContractError."""
    for span in spans:
        _check_span(where, span, reader)
    for before, span in pairwise(spans):
        if span.start < before.end or span.stored != before.stored_end:
            raise reader.fail(f".{where}: the span at {span.start} does not follow the one before")


def _check_coverage(where: str, spans: Sequence[Span], task: EncodedTask, reader: Reader) -> None:
    table, start, end = StoredIndex(spans), task.parts[0].start, task.parts[-1].end
    for number, run in enumerate(task.runs):
        at, stop = max(start, run.start), min(end, run.end)
        is_compared = task.treatments[number : number + 1] == Treatment.IDENTICAL
        for span in table.overlapping(at, stop) if at < stop else ():
            if span.start > at:
                break
            if span.dtype != run.dtype or (span.start - run.start) % DTYPES[run.dtype]:
                raise reader.fail(f".{where}: the span at {span.start} does not match its run")
            if is_compared and span.encoding != span.dtype:
                raise reader.fail(f".{where}: the identical run at {run.start} must be verbatim")
            at = span.end
        if at < stop:
            raise reader.fail(f".{where} do not cover byte {at}")


def stored_stretches(
    task: EncodedTask, source: Source, held: Sequence[tuple[int, int]]
) -> Sequence[tuple[int, int]]:
    """Return the ranges that a source's extents must cover to hold these canonical stretches."""
    if source.encoding is None:
        return held
    table = StoredIndex(task.encodings[source.encoding])
    ranges: list[tuple[int, int]] = []
    for stretch in held:
        start, end = table.range(*stretch)
        if ranges and start <= ranges[-1][1]:
            start = ranges.pop()[0]
        ranges.append((start, end))
    return ranges


def _check_span(where: str, span: Span, reader: Reader) -> None:
    is_convertible = span.dtype in FLOATS and span.encoding in (*FLOATS, *QUANTIZATIONS)
    if span.dtype not in DTYPES or not (span.encoding == span.dtype or is_convertible):
        raise reader.fail(
            f".{where}: this reducer cannot decode {span.encoding!r:.80} to {span.dtype!r:.80}"
        )
    if span.end <= span.start or (span.end - span.start) % DTYPES[span.dtype]:
        raise reader.fail(
            f".{where}: the span at {span.start} is not a positive whole number of {span.dtype}"
        )
