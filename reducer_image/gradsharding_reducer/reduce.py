"""Run one invocation: fold a shard part by part, block by block, source by source.

A task covers consecutive parts of each output. For each part, the invocation passes one block of
every source to the method's fold, which writes its result into the part's buffer. A ring of threads
reads ahead, and the uploader sends the finished part while the sources of the next block are
folded. The large buffers are allocated before the first read, so memory does not grow as the shard
proceeds. Each output usually has one part buffer, so ``_settle`` must wait for the pending upload
before anything is written to it. With a second buffer, the parts alternate between the two, and
only the next upload waits. Parts that are too large for the memory are collected in a file.

The record is written last, after every upload that it lists has finished: an invocation that dies
earlier reports nothing, and the runner invokes the shard again. Once the fold has found a bad
value, the invocation starts no more uploads, but keeps reading so that it can report other bad
updates too. It always attempts its first part. If the time budget does not cover a later one, it
reports Partial with the parts that it has. A measuring task reads in the same way, but records sums
instead of uploading parts.

Uploads overlap folding because connections would otherwise idle. A part is not sent while it is
folded, because that would hold its request open for as long as the slowest read takes.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, cast

import numpy as np

from gradsharding_reducer import __version__, kernels
from gradsharding_reducer.channels import channel_type
from gradsharding_reducer.findings import FaultKind, Findings
from gradsharding_reducer.invocation import peak_rss
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import Refused
from gradsharding_reducer.network.s3_client import Channel, RetryPolicy, new_watchdog
from gradsharding_reducer.output.part_buffers import PartInMemory, in_file, memory_for_files
from gradsharding_reducer.output.part_file import PartFile
from gradsharding_reducer.output.patching import PatchWriter
from gradsharding_reducer.output.upload import Uploader
from gradsharding_reducer.reading.buffers import Buffers
from gradsharding_reducer.reading.bypass import BypassFold
from gradsharding_reducer.reading.feeding import Feeder
from gradsharding_reducer.reading.ranges import Ring
from gradsharding_reducer.reading.sources import Sources
from gradsharding_reducer.reading.stored import StoredRanges
from gradsharding_reducer.reading.task_blocks import TaskBlocks
from gradsharding_reducer.reading.unmasking import UnmaskingFold
from gradsharding_reducer.task import (
    DELTAS,
    Outcome,
    OutputKind,
    PartResult,
    ReduceResult,
    ReduceTask,
    UrlKind,
)
from gradsharding_reducer.task.record_checksum import with_checksum

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from gradsharding_reducer.elements import Bytes
    from gradsharding_reducer.methods.base import MeasuringFold, ServerFold
    from gradsharding_reducer.network.allowed_origins import AllowedOrigins
    from gradsharding_reducer.output.part_buffers import PartBuffer
    from gradsharding_reducer.output.patching import PatchingFold
    from gradsharding_reducer.reading.blocks import Block

    _Slices = defaultdict[OutputKind, list[Bytes]]

_NO_OUTPUT = np.empty(0, np.uint8)
"""The output buffer of a block that produces no output."""

PART_TIME_MARGIN = 1.25
"""The safety factor on a part's duration, estimated at the slowest rate so far.

The next part starts only if the remaining budget covers that time.
"""


def reduce(
    task: ReduceTask,
    allowed: AllowedOrigins,
    cancellation: Cancellation | None = None,
    retry_policy: RetryPolicy | None = None,
    progress: Callable[[int], None] | None = None,
    uploader: Callable[[Channel], Uploader] = Uploader,
) -> ReduceResult:
    """Run one task and return its result.

    As the last step, a Done, Partial or BadValues result is also written to the task's record URL.
    A reducer that lacks a custom method's file writes none, so that another can take over.

    Args:
        task: The task to run.
        allowed: The origins that the task's URLs may point to.
        cancellation: Stops the invocation from another thread.
        retry_policy: Timeouts and retries for store requests. None uses the defaults.
        progress: Called after each block of each source with the total bytes read so far.
        uploader: Creates the part uploader for a channel.

    Returns:
        The result. ``faults`` is reported only if ``bad`` is empty, because a bad source can
        cause faults.

    Raises:
        ReducerFailure: The invocation failed without a result. It is a StoreFailure if the store
            was at fault, and a DiskFailure if the folder for temporary files was.
        MemoryError: The memory cap is too small for the task's tuning.
    """
    return _Invocation(
        task,
        allowed,
        cancellation or Cancellation(),
        retry_policy or RetryPolicy(),
        progress,
        uploader,
    ).run()


class _Invocation:
    def __init__(
        self,
        task: ReduceTask,
        allowed: AllowedOrigins,
        cancellation: Cancellation,
        retry_policy: RetryPolicy,
        progress: Callable[[int], None] | None,
        uploader: Callable[[Channel], Uploader],
    ) -> None:
        self._task = task
        self._progress = progress
        self._allowed = allowed
        self._started = time.time()
        self._clock_start = time.monotonic()
        self._deadline = self._clock_start + task.budget_seconds
        retry_policy = retry_policy.within(self._clock_start, task.budget_seconds)
        self._cancellation = cancellation
        # Leaving the ring stops its threads only; the caller's cancellation stops everything.
        self._stop = Cancellation()
        cancellation.on_cancel(self._stop.cancel)
        # An invocation that writes no record can abort its upload: the part would not be counted.
        self._abort_upload = Cancellation()
        cancellation.on_cancel(self._abort_upload.cancel)
        self._watchdog = new_watchdog()
        self._channel = channel_type(allowed)(
            allowed, self._abort_upload, self._deadline, retry_policy, self._watchdog
        )
        self._uploader = uploader(self._channel)
        self._sources = Sources(
            task, allowed, self._stop, self._deadline, retry_policy, self._watchdog
        )
        self._seconds = {"read": 0.0, "fold": 0.0, "write": 0.0}
        self._findings = Findings()
        self._method = task.work
        self._kinds = [kind for kind, _ in task.outputs]
        self._outputs = [output for _, output in task.outputs]
        has_second_buffer = task.tuning.has_second_buffer and not task.tuning.has_parts_in_files
        self._parts_held = min(2, len(task.parts)) if has_second_buffer else 1
        self._file: PartFile | None = None
        self._patch: PatchWriter | None = None
        self._blocks = TaskBlocks(task)
        self._parts: list[PartResult] = []
        self._slowest = 0.0
        """Seconds per byte of the slowest part so far, up to the start of its upload."""
        self._bytes_read = 0
        self._bytes_written = 0

    def run(self) -> ReduceResult:
        try:
            self._check_origins()
            outcome = self._fold_parts()
            self._settle()
            result = self._result(outcome)
            if not self._lacks_method:
                record = with_checksum(result.to_json())
                self._channel.put(self._task.record_url, UrlKind.RECORD, record)
        except Refused as refused:
            return replace(self._result(refused.outcome), refusal=refused.refusal)
        finally:
            self._abort_upload.cancel()
            self._uploader.abandon()
            self._channel.close()
            self._sources.close()
            self._watchdog.close()
            if self._file is not None:
                self._file.close()
        return result

    @property
    def _lacks_method(self) -> bool:
        return FaultKind.METHOD_UNAVAILABLE in self._findings.faults

    def _check_origins(self) -> None:
        """Validate all URLs up front, so that a disallowed origin does not fail hours later."""
        task = self._task
        for i, source in enumerate(task.read):
            for target in source.objects:
                self._allowed.address(target.url, UrlKind.SOURCE, i)
        for output in self._outputs:
            for part in output.parts:
                self._allowed.address(part.url, UrlKind.PART)
            if output.header is not None:
                self._allowed.address(output.header.url, UrlKind.HEADER)
        self._allowed.address(task.record_url, UrlKind.RECORD)

    def _fold_parts(self) -> Outcome:
        task = self._task
        sources = self._task.read
        stored = StoredRanges(task)
        survey = stored.survey(self._blocks, self._blocks.state_bytes_read)
        jobs = survey.blocks * len(sources)
        slots = stored.slots(survey)
        # Allocate all of the invocation's buffers at once, no larger than this task needs.
        self._buffers = Buffers(
            slots=slots.number,
            slot_bytes=slots.length,
            reserved_bytes=slots.reserved,
            elements=survey.elements,
            body_bytes=self._memory_for_parts(),
            fold=self._method.memory(len(task.sources)),
        )
        self._part_buffers = self._open_part_buffers()
        weights = [source.weight for source in task.sources]
        self._fold = self._method.fold(
            weights, task.method.parameters, self._buffers.fold, self._findings
        )
        if self._lacks_method:
            return Outcome.BAD_VALUES
        if task.server is not None and task.server.patch is not None:
            self._patch = PatchWriter(task.server.patch, cast("PatchingFold", self._fold))
        if task.treatments:
            self._fold = BypassFold(task, self._fold, self._buffers.fold, self._findings)
        if task.unmasking is not None:
            stepped = cast("ServerFold", self._fold)
            self._fold = UnmaskingFold(
                task, stepped, self._buffers.fold, self._findings, self._stop
            )
        fills = self._sources.fills(self._blocks, jobs, slots.number + len(slots.reserved))
        is_paced = False
        with Ring(
            fills, jobs, self._buffers.slots, self._stop,
            self._buffers.reserved, lambda job: job % len(sources) >= len(task.sources),
        ) as ring:  # fmt: skip
            feeder = Feeder(task, self._fold, ring, slots.number, self._seconds, self._count)
            for number in range(len(task.parts)):
                started = time.monotonic()
                size = self._size(number)
                if number and not self._in_time(size, size):
                    return Outcome.PARTIAL
                part_blocks = self._blocks.of_part(number)
                if not is_paced and any(not block.is_copied for block in part_blocks):
                    # Copied parts do not predict how long reading all updates takes.
                    if number and started > self._deadline - task.budget_seconds / 2:
                        return Outcome.PARTIAL
                    is_paced = True
                if not self._fold_part(number, ring, feeder):
                    return Outcome.PARTIAL
                self._slowest = max(self._slowest, (time.monotonic() - started) / max(size, 1))
        return Outcome.BAD_VALUES if self._findings else Outcome.DONE

    def _body_bytes(self) -> list[int]:
        """Return the size of every output's first part buffer, and then of any second ones."""
        sizes: list[int] = []
        for first in range(self._parts_held):
            numbers = range(first, len(self._task.parts), self._parts_held)
            sizes.extend(max(map(output.body_bytes, numbers)) for output in self._outputs)
        return sizes

    def _memory_for_parts(self) -> list[int]:
        """Return the sizes of the buffers that hold the parts, or that lead to their file."""
        if not self._has_parts_in_files:
            return self._body_bytes()
        longest = self._blocks.longest_written()
        return memory_for_files([longest[kind] for kind in self._kinds])

    def _open_part_buffers(self) -> list[PartBuffer]:
        """Return the buffers in the order of ``_body_bytes``."""
        if not self._has_parts_in_files:
            return [PartInMemory(memory) for memory in self._buffers.bodies]
        sizes = self._body_bytes()
        self._file = PartFile(sum(sizes))
        return in_file(self._file, sizes, self._buffers.bodies)

    @property
    def _has_parts_in_files(self) -> bool:
        return self._task.tuning.has_parts_in_files and bool(self._outputs)

    def _buffers_of(self, number: int) -> list[PartBuffer]:
        """Return the buffer of a part for each output."""
        first = (number % self._parts_held) * len(self._outputs)
        return self._part_buffers[first : first + len(self._outputs)]

    def _size(self, number: int) -> int:
        """Return a part's size over all outputs, or its model bytes in a measurement pass."""
        if self._task.measure:
            part = self._task.parts[number]
            return part.end - part.start
        return sum(output.body_bytes(number) for output in self._outputs)

    def _in_time(self, to_fold: int, to_upload: int) -> bool:
        """Check whether the budget covers folding and uploading these bytes at the known rates."""
        needed = (self._slowest * to_fold + self._uploader.slowest * to_upload) * PART_TIME_MARGIN
        return time.monotonic() + needed <= self._deadline

    def _fold_part(self, number: int, ring: Ring, feeder: Feeder) -> bool:
        """Fold one part of every output and start its upload.

        Returns False if the previous upload took so long that the budget does not cover this part.
        """
        part = self._task.parts[number]
        buffers = self._buffers_of(number)
        shares_buffer = self._parts_held == 1
        for output, buffer in zip(self._outputs, buffers, strict=True):
            if output.header_bytes(number) and output.header is not None:
                # Only part 1 has a header, so no upload is using this buffer yet.
                with self._stage("read"):
                    self._channel.get_header(output.header, buffer.header_windows)
        lengths = [output.body_bytes(number) for output in self._outputs]
        size = sum(lengths)
        for block in self._blocks.of_part(number):
            if block.is_copied:
                held = feeder.hold_base(block)
            else:
                state_bytes = self._blocks.state_bytes_read(block)
                held = feeder.add_sources(block, state_bytes)
            # With a second buffer, the previous upload can end and prove slow during any block.
            checks_budget = self._settle() if shares_buffer else number > 0
            if checks_budget and not self._in_time(part.end - block.end, size):
                return False
            with self._stage("fold"):
                self._finish(block, held, self._output_slices(number, block, buffers))
            for slot in held:
                ring.release(slot)
            self._save(buffers)
        if self._settle() and not self._in_time(0, size):
            return False
        if self._task.measure:
            sums = cast("MeasuringFold", self._fold).take()
            self._parts.append(PartResult(0, part.number, 0, None, None, sums))
            return True
        own = [output.parts[number] for output in self._outputs]
        if self._findings:
            self._parts.extend(
                PartResult(part.output, part.number, length, None, None)
                for part, length in zip(own, lengths, strict=True)
            )
        else:
            bodies = [buffer.body(length) for buffer, length in zip(buffers, lengths, strict=True)]
            self._uploader.start(list(zip(own, bodies, strict=True)))
        return True

    def _save(self, buffers: list[PartBuffer]) -> None:
        """Write a finished block to the file, if there is one."""
        if self._file is None:
            return
        with self._stage("write"):
            # The disk has worked on the previous block while this one was read and folded.
            self._file.catch_up()
            for buffer in buffers:
                buffer.save()

    def _finish(self, block: Block, held: list[memoryview], slices: _Slices) -> None:
        """Write a block's bytes of every output."""
        (model,) = slices[OutputKind.MODEL] or [_NO_OUTPUT]
        if block.is_copied:
            model[:] = np.frombuffer(held[0], np.uint8, len(model))
            return
        if self._task.server is not None and not self._task.measure:
            self._pass_base_and_state(block, held, model, slices[OutputKind.STATE])
        if self._patch is None:
            self._fold.finish(model)
            return
        (patch,) = slices[OutputKind.PATCH]
        self._patch.prepare(block, patch)
        self._fold.finish(model)
        self._patch.copy(block, model, patch)

    def _output_slices(self, number: int, block: Block, buffers: list[PartBuffer]) -> _Slices:
        """Return the slice of each part body that receives a block's result."""
        ranges = {OutputKind.MODEL: (block.start, block.end)}
        if self._method.vectors:
            ranges[OutputKind.STATE] = self._blocks.state_range(block)
        if self._patch is not None:
            ranges[OutputKind.PATCH] = self._patch.stored_range(block)
        slices: _Slices = defaultdict(list)
        for kind, output, buffer in zip(self._kinds, self._outputs, buffers, strict=True):
            start, end = ranges[kind]
            at = output.header_bytes(number) + start - output.parts[number].start
            slices[kind].append(buffer.window(at, at + end - start))
        return slices

    def _pass_base_and_state(
        self, block: Block, held: list[memoryview], model: Bytes, results: Sequence[Bytes]
    ) -> None:
        """Pass the block's base and previous state to the fold, and copy its gaps to ``model``."""
        step = self._task.server
        assert step is not None
        start, end = self._blocks.state_range(block) if step.outputs else (0, 0)
        base, *vectors = held[-1 - len(step.vectors) :]
        if block.gap_bytes:  # the fold writes only its runs
            model[:] = np.frombuffer(base, np.uint8, len(model))
        cast("ServerFold", self._fold).before(
            step.content == DELTAS,
            np.frombuffer(base, np.uint8, block.end - block.start),
            [np.frombuffer(vector, np.uint8, end - start) for vector in vectors],
            results,
        )

    def _settle(self) -> bool:
        """Wait for the pending upload, and return False if there was none.

        Must be called before reusing the part's buffer, starting an upload or returning a result.
        """
        with self._stage("write"):
            done = self._uploader.settle()
        self._parts.extend(done)
        self._bytes_written += sum(part.bytes for part in done)
        return bool(done)

    def _count(self, length: int) -> None:
        """Count bytes read and report progress."""
        self._bytes_read += length
        if self._progress is not None:
            self._progress(self._bytes_read)

    @contextmanager
    def _stage(self, name: str) -> Iterator[None]:
        started = time.perf_counter()
        try:
            yield
        finally:
            self._seconds[name] += time.perf_counter() - started

    def _result(self, outcome: Outcome) -> ReduceResult:
        task = self._task
        bad = tuple(self._findings.bad[source] for source in sorted(self._findings.bad))
        return ReduceResult(
            round=task.round,
            revision=task.revision,
            shard=task.shard,
            plan=task.plan,
            outcome=outcome,
            parts=tuple(self._parts),
            bad=bad,
            faults=()
            if bad
            else tuple(self._findings.faults[kind] for kind in sorted(self._findings.faults)),
            bytes_read=self._bytes_read,
            bytes_written=self._bytes_written,
            gets=self._sources.gets,
            retries=self._channel.retries + self._sources.retries,
            started=self._started,
            finished=time.time(),
            seconds={name: round(seconds, 6) for name, seconds in self._seconds.items()},
            peak_rss_bytes=peak_rss.read(),
            reducer=__version__,
            kernels=kernels.name(),
            variants=tuple(variant for _, variant in sorted(self._findings.variants.items())),
        )
