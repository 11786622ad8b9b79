"""Estimate the size of a round's tasks, before and after partitioning.

A task contains a URL per update and part, and the extents, dtype runs and spans in its shard.
In a secure round it also has every stream, and a row per tensor that counts as a span.
``Tasks.at_most`` gives an upper bound before partitioning, from which the sizing is chosen.
``Tasks.heaviest`` gives the actual maximum afterwards and never exceeds that bound.
"""

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, zip_longest
from operator import attrgetter
from typing import NamedTuple
from urllib.parse import quote

from gradsharding._coordinator.planning.inputs.encodings import (
    SpanTables,
    canonical_extents,
    max_density,
    max_width,
)
from gradsharding._coordinator.planning.outputs.base_model import narrowing, widening
from gradsharding._coordinator.planning.outputs.patch import PatchParts
from gradsharding._coordinator.planning.sizing import memory, refusal
from gradsharding._coordinator.planning.sizing.pace import KERNEL_SECONDS
from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.scatter import Scatter
from gradsharding._coordinator.planning.sizing.sizes import choose
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._shared.text import format_mib
from gradsharding.api.aggregation import MAX_UPDATES
from gradsharding.api.platforms import DEFAULT_PLATFORM, LAMBDA, Capabilities
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer import methods
from gradsharding_reducer.methods.base import AggregationMethod, Shape
from gradsharding_reducer.methods.custom import Custom
from gradsharding_reducer.task import (
    DTYPES,
    QUANTIZATIONS,
    STATE_WIDTH,
    Extent,
    MaskedRange,
    ReduceTask,
    Run,
    Span,
)

URL_BYTES = 700
"""Approximate size of a presigned URL without a session token, and of the fields around it."""

USUAL_SIGNATURE = 520
"""Length of a URL without its key that ``URL_BYTES`` includes. A session token adds 1 kB or more."""

PACKED_URL_BYTES = 70
"""Compressed size of a URL without its key: the signature and ETag. A token only repeats."""

USUAL_KEY = 100
"""Length of the URL-encoded key that ``URL_BYTES`` includes."""

# Maximum bytes of JSON, for offsets of up to twelve digits. A run's includes its treatment.
EXTENT_JSON = 50
RUN_JSON = 40
SPAN_JSON = 60

STREAM_JSON = 90
"""Bytes of JSON for a stream's key and sign."""

MAX_TASK_BYTES = 16 << 20
"""The reducer's limit for an unpacked task."""

_START = attrgetter("start")
_END = attrgetter("end")
_NOT_ENCODED = SpanTables()


class Load(NamedTuple):
    """The contents of one task. ``key_bytes`` counts what URLs have beyond ``URL_BYTES``."""

    urls: int
    key_bytes: int
    extents: int
    runs: int
    spans: int = 0
    streams: int = 0

    @property
    def json_bytes(self) -> int:
        """Approximate size of the unpacked task."""
        return (
            self.urls * URL_BYTES
            + self.key_bytes
            + self.extents * EXTENT_JSON
            + self.runs * RUN_JSON
            + self.spans * SPAN_JSON
            + self.streams * STREAM_JSON
        )

    @property
    def memory_bytes(self) -> int:
        """The ``task_bytes`` of a ``Footprint``."""
        many = max(0, self.runs - memory.RUNS_FREE)
        return (
            self.urls * URL_BYTES
            + self.key_bytes
            + self.extents * memory.EXTENT_BYTES
            + many * memory.RUN_BYTES
            + self.spans * memory.SPAN_BYTES
            + self.streams * STREAM_JSON
        )


@dataclass(frozen=True)
class Tasks:
    """The contents of a round's tasks: input keys and extents, output keys and dtype runs.

    ``size`` and ``header_bytes`` describe the output model. The first ``sources`` inputs are
    updates, and ``encodings`` has their spans.
    """

    keys: Sequence[str]
    output_keys: Sequence[str]
    extents: Sequence[Sequence[Extent]]
    runs: Sequence[Run]
    size: int
    header_bytes: int
    sources: int
    method: AggregationMethod = methods.METHODS[methods.DEFAULT]
    encodings: SpanTables = _NOT_ENCODED
    patch: PatchParts | None = None
    masked: Sequence[MaskedRange] = ()
    streams: int = 0
    largest_file: int | None = None
    """The data size of the largest file, if the output is split into files."""
    omits_unread_files: bool = False
    """Whether a load counts only the files that its shard reads, which are all that a task lists."""
    assumes_kernels: bool = False
    """Whether native kernels are assumed to decode the updates."""

    def at_most(self, shards: int, tuning: Tuning = DEFAULT) -> Load:
        """Bound the load of any task, for any part size. More shards never increase it."""
        if self.patch is not None:  # the parts are known, and differ too much for the bound below
            cut = self.patch.parts
            count = -(-len(cut) // shards)
            ranges = [(a.start, b.end) for a, b in zip(cut, cut[count - 1 :], strict=False)]
            return _signed(self.heaviest(ranges, [count]), tuning)
        total = self.size + self.header_bytes
        least = memory.least_part(total, self.min_part(tuning))
        parts = 1 + total // shards // least
        # A shard's share is rounded up to whole parts, and each part to whole elements.
        window = -(-total // shards) + least + 8 * (parts + 1)
        many = sum(
            _max_overlaps(
                [extent.start for extent in update],
                [extent.start + extent.length for extent in update],
                window,
            )
            for update in self._fragmented
        )
        load = self._load(
            parts,
            many + self._contiguous_count,
            _max_within(self.runs, window),
            sum(_max_within(spans, window) for spans in self._tables),
        )
        return _signed(load, tuning)

    def heaviest(self, shards: Sequence[tuple[int, int]], parts: Sequence[int]) -> Load:
        """Return the maximum of each quantity over the tasks.

        ``shards`` are canonical ``[start, end)`` ranges, and ``parts`` their part counts.
        """
        starts = [start for start, _ in shards]
        ends = [end for _, end in shards]
        changes = [0] * (len(shards) + 1)
        for update in self._fragmented:
            for extent in update:
                first = bisect_right(ends, extent.start)
                last = bisect_left(starts, extent.start + extent.length)
                changes[first] += 1
                changes[last] -= 1
        runs = max(
            bisect_left(self.runs, end, key=_START)
            - max(0, bisect_right(self.runs, start, key=_START) - 1)
            for start, end in shards
        )
        spans = max(
            sum(
                bisect_left(rows, end, key=_START) - bisect_right(rows, start, key=_END)
                for rows in self._tables
            )
            for start, end in shards
        )
        extents = max(accumulate(changes)) + self._contiguous_count
        return self._load(max(parts), extents, runs, spans)

    def sizing(
        self,
        memory_mib: int,
        shards: int,
        timeout_seconds: int,
        tuning: Tuning = DEFAULT,
        platform: Capabilities = DEFAULT_PLATFORM,
    ) -> memory.Sizing:
        """Choose the sizing for ``shards`` functions. Raises RoundFailed with a suggested fix.

        A cautious assumption is dropped only if it would refuse the round, because it leaves a
        margin. For example, a reducer may lack the native kernels.
        """
        limits = (memory_mib, shards, timeout_seconds, tuning, platform)
        if tuning.is_cautious or self._less_cautious is None:
            return self._sizing(*limits)
        with suppress(RoundFailed):
            return self._sizing(*limits)
        return self._less_cautious.sizing(*limits)

    @cached_property
    def _less_cautious(self) -> Tasks | None:
        """These tasks without the next cautious assumption. Kernels come last: some lack them."""
        has_folders = len(self.keys) > len(self.extents)
        if has_folders and not self.omits_unread_files:
            return replace(self, omits_unread_files=True)
        if self.encodings.tables and not self.masked and not self.assumes_kernels:
            return replace(self, assumes_kernels=True)
        return None

    def _sizing(
        self,
        memory_mib: int,
        shards: int,
        timeout_seconds: int,
        tuning: Tuning,
        platform: Capabilities,
    ) -> memory.Sizing:
        load = self.at_most(shards, tuning)
        patched_part = None if self.patch is None else self.patch.longest[0]
        request = SizingRequest(
            **vars(self.footprint(load.memory_bytes)),
            size=self.size,
            shards=shards,
            memory_mib=memory_mib,
            timeout_seconds=timeout_seconds,
            platform=platform,
            min_part=self.min_part(tuning),
            density=self._density(patched_part or self.min_part(tuning)),
            patched_part=patched_part,
            largest_file=self.largest_file,
            allows_files=tuning.allows_files,
            decode_seconds=KERNEL_SECONDS / self.element_width if self.assumes_kernels else None,
        )
        if load.json_bytes > MAX_TASK_BYTES:
            raise self._too_large(load, request, tuning)
        if load.json_bytes * platform.task_expansion > platform.task_bytes:
            self._check_packed(platform, self._listed(load.extents))
        if tuning.sizing is not None:
            sizing = replace(tuning.sizing, part_bytes=patched_part or tuning.sizing.part_bytes)
        else:
            sizing = choose(request)
        if self.omits_unread_files:
            sizing = replace(
                sizing, omits_unread_files=True, signature_bytes=tuning.signature_bytes
            )
        return replace(sizing, assumes_kernels=self.assumes_kernels)

    def footprint(self, task_bytes: int) -> memory.Footprint:
        """Describe the memory use of a function whose unpacked task has ``task_bytes``."""
        return memory.Footprint(
            header_bytes=self.header_bytes,
            sources=self.sources,
            task_bytes=task_bytes,
            run_density=self.run_density,
            method=self.method,
            bodies=self.bodies,
        )

    def with_second_buffer(
        self, sizing: memory.Sizing, task_bytes: int, memory_mib: int
    ) -> memory.Sizing:
        """Add a second part buffer if it shortens a task of several parts, and there is room.

        It takes only the memory that ``sizing`` leaves over, so it never changes a plan.
        """
        if not self.wants_second_buffer or sizing.has_parts_in_files:
            return sizing
        doubled = replace(sizing, has_second_buffer=True)
        peak = self.footprint(task_bytes).predict_peak(doubled)
        if peak > memory.usable(memory_mib):
            return sizing
        # Shorter blocks cost CPU time, and also requests unless the sources are streamed.
        has_whole_core = LAMBDA.capabilities.share(memory_mib) == 1
        if sizing.is_streamed and has_whole_core and self.method.shape is Shape.STREAMING:
            return replace(doubled, range_bytes=min(sizing.range_bytes, memory.OVERLAPPED_RANGE))
        return doubled

    @cached_property
    def wants_second_buffer(self) -> bool:
        """Whether the parts are so long that reading would stop for most of each upload."""
        # A user's function may need the memory that looks spare.
        if self.patch is None or self.method.name == Custom.name:
            return False
        encodings = {span.encoding for span in self.patch.spans} & QUANTIZATIONS.keys()
        return any(QUANTIZATIONS[encoding].needs_long_parts for encoding in encodings)

    def min_part(self, tuning: Tuning) -> int:
        """Return the smallest model part whose state parts also reach the store's minimum."""
        if self.patch is not None:  # its parts are cut beforehand
            return tuning.min_part
        return tuning.min_part * (narrowing(self.runs) if self.method.vectors else 1)

    @cached_property
    def bodies(self) -> float:
        """Part bodies held, as a multiple of the model's.

        Each state vector adds one, or more if it is wider. A measurement pass holds none.
        """
        if not self.method.outputs:
            return 0.0
        if self.patch is not None:
            return sum(self.patch.longest) / memory.body(self.patch.longest[0], self.header_bytes)
        vectors = len(self.method.vectors)
        return 1.0 + vectors * max(1.0, widening(self.runs)) if vectors else 1.0

    @cached_property
    def element_width(self) -> int:
        """The element width that accounts for the most bytes."""
        sizes: dict[int, int] = {}
        for run in self.runs:
            width = DTYPES[run.dtype]
            sizes[width] = sizes.get(width, 0) + run.end - run.start
        return max(sizes, key=lambda candidate: (sizes[candidate], candidate), default=STATE_WIDTH)

    @property
    def width(self) -> int:
        """The ``width`` for ``predict_peak``: the state's, if a state or wider update is read.

        Either fills a whole range with the elements of a shorter block.
        """
        reads_state = self.base_objects > 1  # the first is the base
        is_widened = reads_state or self._update_width
        return max(self.element_width, STATE_WIDTH) if is_widened else self.element_width

    def read_length(self, range_bytes: int) -> int:
        """Return the length of one block, which the accumulator and wider updates shorten."""
        elements = self.method.most_elements(range_bytes)
        if self._update_width:
            elements = min(elements, range_bytes // self._update_width)
        return min(range_bytes, elements * self.element_width)

    @cached_property
    def _update_width(self) -> int:
        """The widest element that an update has in place of a narrower one, or 0."""
        return max(map(max_width, self.encodings.tables), default=0)

    def _density(self, part_bytes: int) -> float | None:
        """Return the updates' mean bytes per byte of their densest part, if any is encoded."""
        tables, numbers = self.encodings
        if not tables:
            return None
        densities = [max_density(spans, part_bytes) for spans in tables]
        return sum(1.0 if number is None else densities[number] for number in numbers) / len(
            numbers
        )

    @property
    def _tables(self) -> tuple[Sequence[Span | MaskedRange], ...]:
        """The span tables of the updates and of the patch, and the table of masked tensors."""
        return (*self.encodings.tables, self.masked, *([self.patch.spans] if self.patch else ()))

    @property
    def base_objects(self) -> int:
        """Number of objects read in addition to the updates: the base and any previous state."""
        return len(self.extents) - self.sources

    def _check_packed(self, platform: Capabilities, listed: int) -> None:
        """Raise RoundFailed if the URLs alone exceed the platform's limit after compression."""
        keys = zlib.compress("".join(map(quote, self.keys)).encode())
        key_bytes = len(keys) * listed // len(self.keys)
        size = (key_bytes + listed * PACKED_URL_BYTES) * platform.task_expansion
        if size > platform.task_bytes:
            raise refusal.NoRemedy(
                Reason.TASK_TOO_LARGE,
                f"a task would be {format_mib(size, 1)} compressed, over the platform's limit "
                f"of {platform.task_bytes >> 20} MiB; "
                f"{_fewer_updates(self.sources, platform.task_bytes / size)}",
            )

    def _too_large(self, load: Load, request: SizingRequest, tuning: Tuning) -> RoundFailed:
        """Suggest the fewest shards whose tasks fit, and any other setting that they would need."""
        kind: type[RoundFailed] = RoundFailed
        enough = 1 + bisect_left(
            range(1, memory.MAX_SHARDS + 1),
            True,
            key=lambda shards: self.at_most(shards, tuning).json_bytes <= MAX_TASK_BYTES,
        )
        if enough <= memory.MAX_SHARDS:
            remedy = (
                f"set spec.function.shards to {enough} or more, "
                "or have all clients save their tensors in the same order"
            )
            try:
                self.sizing(
                    request.memory_mib, enough, request.timeout_seconds, tuning, request.platform
                )
            except refusal.NoRemedy as failure:
                return failure
            except RoundFailed as failure:
                remedy += f"; also, {failure.message}"
        else:
            kind = refusal.NoRemedy
            remedy = (
                f"even the maximum spec.function.shards ({memory.MAX_SHARDS}) is not enough: "
                f"{_fewer_updates(self.sources, MAX_TASK_BYTES / load.json_bytes)}"
            )
            if self._fragmented:
                remedy += ", or have all clients save their tensors in the same order"
        parts = load.urls - self._listed(load.extents)
        spans = f", {load.spans} encoded spans" if load.spans else ""
        return kind(
            Reason.TASK_TOO_LARGE,
            f"a task would be {format_mib(load.json_bytes, 1)}, over the limit of "
            f"{MAX_TASK_BYTES >> 20} MiB ({self.sources} updates with {load.extents} extents{spans}, "
            f"{parts} parts and {load.runs} dtype runs); {remedy}",
        )

    def _load(self, parts: int, extents: int, runs: int, spans: int) -> Load:
        read, written = self._key_bytes
        listed = self._listed(extents)
        if listed < len(self.keys):
            read = min(read, listed * self._longest_key_bytes)
        urls = listed + parts * len(self.output_keys)
        return Load(urls, read + parts * written, extents, runs, spans, self.streams)

    def _listed(self, extents: int) -> int:
        """Bound the input files of a task with this many extents. Each has at least one."""
        return min(len(self.keys), extents) if self.omits_unread_files else len(self.keys)

    @cached_property
    def _longest_key_bytes(self) -> int:
        return max(map(_excess_key_bytes, self.keys))

    @cached_property
    def _key_bytes(self) -> tuple[int, int]:
        """Key bytes in excess of ``USUAL_KEY``, for all inputs and for all outputs."""
        return sum(map(_excess_key_bytes, self.keys)), sum(map(_excess_key_bytes, self.output_keys))

    @cached_property
    def _fragmented(self) -> tuple[Sequence[Extent], ...]:
        """Extents of the inputs that have several. Rare if all clients use one tensor order."""
        tables, numbers = self.encodings
        return tuple(
            update if number is None else canonical_extents(update, tables[number])
            for update, number in zip_longest(self.extents, numbers)
            if len(update) > 1
        )

    @cached_property
    def run_density(self) -> float:
        """The ``run_density`` of a ``Footprint``, from the densest block."""
        if len(self.runs) <= memory.RUNS_FREE:
            return 0.0
        window = memory.LADDER[0][0]
        return _max_within(self.runs, window) / min(window, self.size)

    @cached_property
    def scatter(self) -> Scatter:
        """The gaps in the selected tensors and in the inputs, for estimates of requests."""
        return Scatter.of(self.runs, self.extents)

    @property
    def _contiguous_count(self) -> int:
        return len(self.extents) - len(self._fragmented)


def oversized_remedy(task: ReduceTask, size: int, limit: int) -> str:
    """Suggest a fix for a built task that has ``size`` bytes, more than its estimate and ``limit``."""
    urls = sum(len(stored.url) for source in task.sources for stored in source.objects)
    extents = sum(len(source.extents) - 1 for source in task.sources)
    divisible = sum(len(part.url) for part in task.parts) + extents * EXTENT_JSON
    if len(task.parts) > 1 and divisible > urls:
        return "increase spec.function.shards, or have all clients save their tensors in the same order"
    return _fewer_updates(len(task.sources), limit / size)


def _fewer_updates(sources: int, share: float) -> str:
    """Suggest the number of updates whose task has at most ``share`` of the current size."""
    count = min(MAX_UPDATES, max(1, int(sources * share * 0.95)))  # keys differ in length
    return (
        f"every task lists a URL for each update, so use at most {count} updates "
        "(spec.updates.maxCount), shorten their keys, or aggregate groups of them in separate "
        "rounds and then those rounds' outputs"
    )


def _signed(load: Load, tuning: Tuning) -> Load:
    excess = max(0, tuning.signature_bytes - USUAL_SIGNATURE)
    return load._replace(key_bytes=load.key_bytes + load.urls * excess)


def _excess_key_bytes(key: str) -> int:
    if 3 * len(key) <= USUAL_KEY and key.isascii():  # short even if every byte is percent-encoded
        return 0
    return max(0, len(quote(key)) - USUAL_KEY)


def _max_within(pieces: Sequence[Run | Span | MaskedRange], window: int) -> int:
    return _max_overlaps([piece.start for piece in pieces], [piece.end for piece in pieces], window)


def _max_overlaps(starts: Sequence[int], ends: Sequence[int], window: int) -> int:
    """Return the maximum number of consecutive intervals that a window of this length overlaps."""
    peak = after = 0
    for first, end in enumerate(ends):
        while after < len(starts) and starts[after] < end + window:
            after += 1
        peak = max(peak, after - first)
        if after == len(starts):
            break
    return peak
