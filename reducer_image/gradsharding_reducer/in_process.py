"""Apply a task's fold to bytes that the caller reads and writes, such as those of local files.

``reduce.py`` prefetches from a store, collects whole parts and hashes them. None of that helps on a
disk, where a small block stays in the CPU cache between its read and its write.
"""

from collections.abc import Callable
from functools import partial
from typing import cast

from gradsharding_reducer.decoding import row_of
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods.base import (
    AggregationMethod,
    MeasuringFold,
    ServerFold,
    Shape,
    add_all,
    takes_groups,
)
from gradsharding_reducer.reading.blocks import ExtentIndex
from gradsharding_reducer.reading.buffers import Buffers
from gradsharding_reducer.reading.bypass import BypassFold
from gradsharding_reducer.reading.stored import StoredRanges
from gradsharding_reducer.task import (
    DELTAS,
    STATE_WIDTH,
    Outcome,
    PartResult,
    ReduceResult,
    ReduceTask,
    StateIndex,
)
from gradsharding_reducer.tiles import MEASURED_ELEMENTS


def reduce_in_process(
    task: ReduceTask,
    read: Callable[[str, int, memoryview], None],
    write: Callable[[int, memoryview], None],
    method: AggregationMethod | None = None,
) -> ReduceResult:
    """Run a task on the calling thread. Writes no header, no record and no patch.

    A server optimizer starts from zero state, and its new state is discarded.

    Args:
        task: The task. The URLs of its sources are only passed to ``read``.
        read: Fills a buffer, given a source object's URL and an offset in that object.
        write: Receives a canonical offset and the output's bytes there. A measurement has none.
        method: Replaces the task's, such as with a custom method that knows where its file is.

    Returns:
        A Done or BadValues result. Exceptions of ``read`` and ``write`` propagate.
    """
    step = task.server
    assert step is None or not (step.vectors or step.patch or task.measure)
    method = method or task.work
    count = len(task.sources)
    range_bytes = task.tuning.range_bytes
    elements = method.most_elements(range_bytes)
    tile = MEASURED_ELEMENTS if task.measure else 1
    gathers = method.shape is Shape.GATHER
    slot_count = count if gathers else 2
    stored = StoredRanges(task)
    blocks_of = partial(stored.blocks, max_elements=elements, tile=tile)
    surveys = (stored.survey(blocks_of(part.start, part.end)) for part in task.parts)
    slot_bytes = max(survey.range_bytes for survey in surveys)
    bodies = [range_bytes] * (2 if step else 1) + [elements * STATE_WIDTH] * len(method.vectors)
    buffers = Buffers(slot_count, slot_bytes, elements, bodies, method.memory(count))
    findings = Findings()
    weights = [source.weight for source in task.sources]
    fold = method.fold(weights, task.method.parameters, buffers.fold, findings)
    if task.treatments:
        fold = BypassFold(task, fold, buffers.fold, findings)
    groups = _groups(count, buffers.slots, gathers, bool(task.treatments), takes_groups(fold))
    inputs = task.read
    indices = [ExtentIndex(source.extents) for source in inputs]
    state = StateIndex(task.runs)

    def fill(number: int, start: int, end: int, buffer: memoryview) -> None:
        objects = inputs[number].objects
        for piece in indices[number].reads(start, end):
            view = buffer[piece.at : piece.at + piece.length]
            read(objects[piece.object].url, piece.offset, view)

    parts = []
    for part in task.parts:
        for block in blocks_of(part.start, part.end):
            if block.is_copied:
                assert task.measure  # callers select every tensor
                continue
            length = block.end - block.start
            fold.begin(block.start, block.segments)
            windows = stored.windows(block)
            for first, slots in groups:
                rows = []
                for number, slot in enumerate(slots, first):
                    source = task.sources[number]
                    fill(number, *stored.range(number, block), slot)
                    window = None if source.encoding is None else windows[source.encoding]
                    rows.append(row_of(number, slot, length, window))
                add_all(fold, first, rows)
            result = buffers.bodies[0][: 0 if task.measure else length]
            if step is not None:
                _, base, *vectors = buffers.bodies
                fill(count, block.start, block.end, base.data)
                results = [vector[: state.span(block.start, block.end)] for vector in vectors]
                cast("ServerFold", fold).before(step.content == DELTAS, base[:length], [], results)
            fold.finish(result)
            if not task.measure:
                write(block.start, result.data)
        sums = cast("MeasuringFold", fold).take() if task.measure else None
        size = 0 if task.measure else part.end - part.start
        parts.append(PartResult(0, part.number, size, None, None, sums))
    bad = tuple(value for _, value in sorted(findings.bad.items()))
    return ReduceResult(
        round=task.round,
        revision=task.revision,
        shard=task.shard,
        plan=task.plan,
        outcome=Outcome.BAD_VALUES if findings else Outcome.DONE,
        parts=tuple(parts),
        bad=bad,
        faults=() if bad else tuple(fault for _, fault in sorted(findings.faults.items())),
        variants=tuple(variant for _, variant in sorted(findings.variants.items())),
    )


def _groups(
    count: int, slots: list[memoryview], gathers: bool, keeps_first: bool, is_grouped: bool
) -> list[tuple[int, list[memoryview]]]:
    """Return the first source of each pass, and the slots that its sources are read into."""
    if gathers:
        return [(source, [slot]) for source, slot in enumerate(slots)]
    if keeps_first:
        # Quantized weights are compared with those of the first source, which must stay intact.
        return [(source, [slots[min(source, 1)]]) for source in range(count)]
    size = len(slots) if is_grouped else 1
    return [(first, slots[: min(size, count - first)]) for first in range(0, count, size)]
