"""Run the passes of a plan on this machine's cores, and write the output files."""

import errno
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, CancelledError, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from pathlib import Path

from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import next_plan
from gradsharding._coordinator.planning.sizing.tuning import Tuning as PlanTuning
from gradsharding._coordinator.rounds.state.measured import Measured
from gradsharding._coordinator.rounds.state.progress import bad_updates, fault_message, progress
from gradsharding._shared.parallel import usable_cores
from gradsharding._tools.averaging.bucket import InputBucket
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import UpdateError
from gradsharding_reducer.in_process import reduce_in_process
from gradsharding_reducer.methods.base import Shape
from gradsharding_reducer.methods.custom import Custom
from gradsharding_reducer.task import (
    BASE,
    UPDATE,
    Part,
    ReduceResult,
    ReduceTask,
    ServerStep,
    Source,
    SourceObject,
    Treatment,
    Tuning,
)
from gradsharding_reducer.tiles import MEASURED_BYTES

BUFFER_BYTES = 96 << 20
"""The memory for the buffers of all threads."""
FILE_RANGE = 256 << 10
"""The size of a read from a file, small enough to stay in the CPU cache."""
OBJECT_RANGE = 4 << 20
MAX_THREADS = 8
_POLL_SECONDS = 0.1


def aggregate(
    plan: Plan,
    spec: RoundSpec,
    tuning: PlanTuning,
    inputs: InputBucket,
    base: Sequence[UpdateObject],
    folder: Path,
    report: Callable[[int, int], object],
    method_file: Path | None = None,
) -> Plan:
    """Measure what the method needs, write the weights into ``folder``, and return the last plan.

    ``base`` has the files of the plan's base model. ``report`` receives the bytes read and the total
    of the current pass, on the calling thread. ``method_file`` is that of a custom method.
    Raises UpdateError for invalid values, RoundFailed, StoreError and OSError.
    """
    while plan.measuring is not None:
        measured = Measured(plan, plan.digest)
        _Pass(plan, inputs, base, [], measured.keep).run(report)
        plan = next_plan(plan, spec, (), tuning, measured.total())
    with ExitStack() as stack:
        descriptors = []
        for output in plan.outputs:
            file = stack.enter_context((folder / output.key).open("xb", buffering=0))
            descriptors.append(file.fileno())
            _write_all(file.fileno(), memoryview(plan.header(output)), 0)
        for shard in range(len(plan.shards)):
            number, shift = _placement(plan, shard)
            parts = plan.shard_parts(shard)
            _reserve(descriptors[number], parts[0].start + shift, parts[-1].end - parts[0].start)
        _Pass(plan, inputs, base, descriptors, lambda result: result, method_file).run(report)
        for descriptor in descriptors:
            os.fsync(descriptor)
    return plan


class _Pass:
    """One read of all sources. ``keep`` receives each shard's result, one call at a time."""

    def __init__(
        self,
        plan: Plan,
        inputs: InputBucket,
        base: Sequence[UpdateObject],
        descriptors: list[int],
        keep: Callable[[ReduceResult], ReduceResult],
        method_file: Path | None = None,
    ) -> None:
        self._plan = plan
        self._inputs = inputs
        self._descriptors = descriptors
        self._keep = keep
        self._custom = None
        if method_file is not None:
            self._custom = Custom(plan.method.custom, plan.sites, method_file)
        self._threads, self._range_bytes = _sizing(plan, inputs.is_remote)
        self._sources = tuple(
            Source(
                UPDATE,
                participant.weight,
                _objects(participant.objects),
                participant.extents,
                encoding=table,
            )
            for participant, table in zip(plan.sources, plan.encodings.numbers, strict=True)
        )
        self._server_step = None
        if plan.base_model is not None and plan.work.needs_base:
            source = Source(BASE, 1, _objects(base), plan.base_model.pinned.extents)
            self._server_step = ServerStep(plan.base_model.content, source, (), ())
        self._read = [0] * len(plan.shards)
        self._results: list[ReduceResult] = []
        self._lock = threading.Lock()
        self._is_stopped = False
        self._first_bad_shard = len(plan.shards)

    def run(self, report: Callable[[int, int], object]) -> None:
        plan = self._plan
        total = self._plan.bytes_to_read
        report(0, total)
        with ThreadPoolExecutor(self._threads, thread_name_prefix="average") as pool:
            try:
                pending = {pool.submit(self._reduce, shard) for shard in range(len(plan.shards))}
                while pending:
                    done, pending = wait(pending, _POLL_SECONDS, FIRST_EXCEPTION)
                    for future in done:
                        future.result()
                    report(min(total, sum(self._read)), total)
            finally:
                self._is_stopped = True
        state = progress(plan, plan.digest, self._results)
        if bad := bad_updates(plan, state.bad):
            raise UpdateError(f"{bad[0].key} {bad[0].reason}")
        if state.faults:
            raise UpdateError(fault_message(plan, state.faults, self._results)[1])
        assert state.complete

    def _reduce(self, shard: int) -> None:
        if self._is_stopped or shard > self._first_bad_shard:
            return
        # A measuring pass has no output files.
        number, shift = _placement(self._plan, shard) if self._descriptors else (0, 0)
        task = self._task(shard)
        with self._inputs.reader() as read_into:

            def read(key: str, offset: int, view: memoryview) -> None:
                if self._is_stopped:
                    raise CancelledError
                read_into(key, offset, view)
                self._read[shard] += len(view)

            def write(offset: int, data: memoryview) -> None:
                _write_all(self._descriptors[number], data, offset + shift)

            result = reduce_in_process(task, read, write, self._custom)
        if self._descriptors:
            start = task.parts[0].start
            end = task.parts[-1].end
            _start_writeback(self._descriptors[number], start + shift, end - start)
        with self._lock:
            self._results.append(self._keep(result))
            if result.bad:
                self._first_bad_shard = min(shard, self._first_bad_shard)

    def _task(self, shard: int) -> ReduceTask:
        plan = self._plan
        parts = plan.shard_parts(shard)
        before = plan.parts_before(parts[0].number)
        return ReduceTask(
            round=plan.round,
            revision=plan.revision,
            shard=shard,
            plan=plan.digest,
            method=plan.method,
            sources=self._sources,
            runs=tuple(plan.treated.runs),
            parts=tuple(Part(0, number - before, start, end, "") for number, start, end in parts),
            header=None,
            record_url="",
            budget_seconds=0.0,
            tuning=Tuning(self._range_bytes, 1),
            server=self._server_step,
            sites=plan.sites,
            encodings=plan.encodings.tables,
            measure=plan.measuring.name if plan.measuring else None,
            treatments=plan.treated.treatments
            if plan.treated.treatments.strip(Treatment.COMBINED)
            else "",
        )


def _objects(objects: Sequence[UpdateObject]) -> tuple[SourceObject, ...]:
    return tuple(SourceObject(stored.key, stored.etag) for stored in objects)


def _sizing(plan: Plan, is_remote: bool) -> tuple[int, int]:
    """Choose the number of threads and the size of a read, within BUFFER_BYTES."""
    count = len(plan.sources)
    # Besides its sources, a thread holds the output, an accumulator of two ranges, and a response.
    ranges = (count if plan.work.shape is Shape.GATHER else 2) + 4
    ranges += plan.work.needs_base + len(plan.work.vectors)
    scratch = plan.work.memory(count).scratch
    threads = MAX_THREADS if is_remote else min(usable_cores(), MAX_THREADS)
    threads = max(1, min(threads, BUFFER_BYTES // (scratch + ranges * MEASURED_BYTES)))
    fitting = (BUFFER_BYTES // threads - scratch) // ranges // MEASURED_BYTES * MEASURED_BYTES
    return threads, max(MEASURED_BYTES, min(fitting, OBJECT_RANGE if is_remote else FILE_RANGE))


def _placement(plan: Plan, shard: int) -> tuple[int, int]:
    """Return the number of a shard's file, and what turns a canonical offset into one in it."""
    file = plan.model_file(plan.shards[shard][0])
    return file.index, file.header_length - file.parts[0].start


def _write_all(descriptor: int, data: memoryview, offset: int) -> None:
    while len(data):
        count = os.pwrite(descriptor, data, offset)
        data = data[count:]
        offset = offset + count


def _reserve(descriptor: int, offset: int, length: int) -> None:
    """Allocate a range where the system can, so that a full disk fails before any work."""
    if length and hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, offset, length)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise


def _start_writeback(descriptor: int, offset: int, length: int) -> None:
    """Make Linux write a range in the background, so that the final fsync has little left to do."""
    if length and hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)
