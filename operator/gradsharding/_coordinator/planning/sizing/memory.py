"""Predict a function's peak memory, and reduce its reads after it runs out of memory.

For any model size, number of updates and number of shards, one invocation holds::

    peak = interpreter + part body + (prefetch + held) ranges + accumulator + scratch
         + 4 * unpacked task
         + 400 bytes per dtype run in a block, if there are many
         + the response, if updates are compared
         + 320 KiB per update, base and state vector, when streaming
         + another part body, with a second buffer

If the part bodies do not fit, they go to a temporary file. Their term is then two blocks of every
output, one being folded and one on its way to the disk, and a constant.

Each method declares how many ranges of a block it holds (one, or one per update), and its
accumulator and scratch sizes. An accumulator takes at most two ranges for any dtype: the mean's
float64 accumulator has at most ``range_bytes / 4`` elements. The constants are measured. Sizes are
in bytes unless a name specifies MiB.
"""

from dataclasses import dataclass, replace

from gradsharding.api.platforms import max_memory_mib, max_timeout_seconds
from gradsharding_reducer.methods import DEFAULT, METHODS
from gradsharding_reducer.methods.base import AggregationMethod, Shape
from gradsharding_reducer.network.digests import SLICE_BYTES
from gradsharding_reducer.output.part_file import MAX_UNSYNCED_BYTES

MIB = 1 << 20

INTERPRETER = 34 * 10**6
"""Resident size of an idle reducer: CPython, NumPy and http.client."""

ALLOCATOR = 4 * MIB - METHODS[DEFAULT].memory(1).scratch
"""Memory that the allocator retains."""

PER_CONNECTION = 128 << 10
"""Stack, socket and parser of one prefetching thread."""

PER_STREAM = 320 << 10
"""Kernel buffers and TLS state of a response that stays open between blocks."""

TASK_COPIES = 4
"""A task is held as bytes, text, lists and dataclasses."""

EXTENT_BYTES = 57
"""An extent's contribution to ``task_bytes``. It has 25 bytes in JSON, but more as a tuple."""

RUN_BYTES = 60
"""A dtype run's contribution: 40 bytes in JSON, and a measured 240 resident while parsing."""

SPAN_BYTES = 120
"""A span's contribution: 60 bytes in JSON, and a measured 440 allocated while parsing."""

SEGMENT_BYTES = 400
"""Measured resident size of each run in the block that is being folded."""

RUNS_FREE = 1_000
"""Number of runs that the slack in the other terms covers. Few models change dtype more often."""

PER_SOURCE = 1_000
"""JSON size of a part, or of a source with one extent. Most of it is the URL, which is 1.4 kB with
a session token."""

MIN_PART = 5 * MIB
"""S3's minimum size for all parts but the last."""

MAX_PARTS = 10_000
"""S3's limit for one multipart upload."""

MAX_PART = 5 << 30
"""S3's maximum part size."""

FILE_OVERHEAD = SLICE_BYTES + MAX_UNSYNCED_BYTES
"""The slice of a temporary file that is being sent, and pages that are not yet on the disk."""

OVERLAPPED_RANGE = 2 * MIB
"""The longest block beside a second part buffer, where the link is the limit. While a longer one is
quantized, the read-ahead fills up and the link idles."""

MIN_RANGE = 256 << 10
MIN_GATHERED_RANGE = 64 << 10
"""Minimum range of a method that holds a range of every update. Many updates leave room for no
more."""

MAX_PREFETCH = 16

LADDER = tuple(
    (range_bytes + range_bytes // 16, prefetch)
    for range_bytes, prefetch in (
        (8 * MIB, 4), (4 * MIB, 4), (4 * MIB, 2), (4 * MIB, 1),
        (2 * MIB, 1), (1 * MIB, 1), (512 << 10, 1), (MIN_RANGE, 1),
    )
)  # fmt: skip
"""(range, prefetch) pairs to try, best first. Stores keep chunks of 4-8 MiB, so shorter ranges read
a chunk more than once. The extra sixteenth lets a slightly longer part split evenly, without a tiny
last range."""

LADDERS = {
    Shape.STREAMING: LADDER,
    Shape.GATHER: tuple(
        (range_bytes + range_bytes // 16, prefetch)
        for range_bytes, prefetch in (
            (8 * MIB, 4), (4 * MIB, 4), (2 * MIB, 4), (1 * MIB, 4), (512 << 10, 4), (256 << 10, 4), (128 << 10, 4),
            (MIN_GATHERED_RANGE, 4), (MIN_GATHERED_RANGE, 2), (MIN_GATHERED_RANGE, 1),
        )
    ),
}  # fmt: skip
"""Ladders by method shape. If the ranges of all updates are held, prefetching adds little."""

HEADROOM_MIB = 64
"""Added to advice. The least memory that fits would allow only the shortest reads, and no further
member."""

MIN_MEMORY_MIB = 96
MAX_MEMORY_MIB = max_memory_mib()
MAX_TIMEOUT_SECONDS = max_timeout_seconds()
MAX_SHARDS = 10_000
"""Limits of the resource's schema. Suggested settings stay within them."""


@dataclass(frozen=True, slots=True)
class Sizing:
    """The size of an uploaded part, the size of a block, and the number of concurrent reads."""

    part_bytes: int
    range_bytes: int
    prefetch: int
    is_streamed: bool = False
    """Whether a function requests each object once and reads the response block by block, instead
    of sending a range request per block."""
    has_second_buffer: bool = False
    """Whether a function folds a whole part during the previous one's upload. It is decided for
    each invocation, and no plan stores it."""
    has_parts_in_files: bool = False
    """Whether a function collects its parts in a temporary file, because they exceed its memory."""
    omits_unread_files: bool = False
    """Whether the round fits only because a task lists no file outside its shard."""
    signature_bytes: int = 0
    """The ``Tuning.signature_bytes`` of such a round, which its later revisions must count too."""
    assumes_kernels: bool = False
    """Whether a part fits the timeout only if native kernels decode the updates."""


def usable(memory_mib: int) -> int:
    """Return the bytes of a memory cap that a plan may use.

    The rest is reserved for page cache, sockets, page tables and the server's queue.
    """
    return memory_mib * MIB * 9 // 10 - 2 * MIB


def memory_for(peak: int) -> int:
    """Return the smallest memoryMiB that leaves ``peak`` bytes usable."""
    return max(MIN_MEMORY_MIB, -(-(peak + 2 * MIB) * 10 // (9 * MIB)))


def least_part(total: int, min_part: int = MIN_PART) -> int:
    """Return the smallest part size for an output of ``total`` bytes, including the header."""
    return max(min_part, -(-total // MAX_PARTS))


@dataclass(frozen=True, kw_only=True)
class Footprint:
    """Everything but the sizing that determines a function's memory use.

    Attributes:
        header_bytes: Size of the output's header.
        sources: Number of updates.
        task_bytes: Size of the unpacked task. None assumes one extent per source and a few parts.
        run_density: Dtype runs per byte in the densest block, or 0 if they are negligible.
        method: The aggregation method or measurement.
        bodies: Part bodies held, as a multiple of the model's. State and a patch increase it.
    """

    header_bytes: int
    sources: int
    task_bytes: int | None = None
    run_density: float = 0.0
    method: AggregationMethod = METHODS[DEFAULT]
    bodies: float = 1.0

    def predict_peak(self, sizing: Sizing, width: int = 4) -> int:
        """Predict the peak resident bytes of the invocation that writes part 1.

        Rounds are planned for an element ``width`` of 4, the worst case: wider elements have a
        smaller accumulator, and narrower ones have shorter reads.
        """
        method = self.method
        sources = self.sources
        task_bytes = (sources + 8) * PER_SOURCE if self.task_bytes is None else self.task_bytes
        block = min(sizing.range_bytes, sizing.part_bytes)
        fold = method.memory(sources)
        elements = min(block // width, method.most_elements(block))
        return (
            INTERPRETER
            + self._output_bytes(sizing, block)
            + (sizing.prefetch + method.ranges(sources)) * elements * width
            + fold.accumulator * elements
            + ALLOCATOR
            + fold.scratch
            + method.heap_bytes
            + method.answer_bytes(sources)
            + sizing.prefetch * PER_CONNECTION
            + sizing.is_streamed * (sources + method.beside) * PER_STREAM
            + TASK_COPIES * task_bytes
            + round(SEGMENT_BYTES * self.run_density * block)
        )

    def _output_bytes(self, sizing: Sizing, block: int) -> int:
        if sizing.has_parts_in_files:
            return 2 * self.method.outputs * block + FILE_OVERHEAD
        parts_held = 2 if sizing.has_second_buffer else 1
        return parts_held * self.body_bytes(sizing.part_bytes)

    def least_memory(self, part_bytes: int, *, in_files: bool = False) -> int:
        """Return the memory in MiB for parts of this size and the shortest range."""
        range_bytes, prefetch = LADDERS[self.method.shape][-1]
        smallest = Sizing(part_bytes, range_bytes, prefetch, has_parts_in_files=in_files)
        return memory_for(self.predict_peak(smallest))

    def body_bytes(self, part_bytes: int) -> int:
        """Return the memory that part 1 of all outputs takes."""
        return round(body(part_bytes, self.header_bytes) * self.bodies)

    def fit(self, sizing: Sizing, memory_mib: int) -> Sizing | None:
        """Lower the sizing until it fits the memory cap. Return None if its parts are too large."""
        lowered: Sizing | None = sizing
        while lowered is not None and usable(memory_mib) < self.predict_peak(lowered):
            lowered = lower(lowered, method=self.method)
        return lowered


def least_range(method: AggregationMethod) -> int:
    """Return the shortest range that is worth a request."""
    return MIN_RANGE if method.shape is Shape.STREAMING else MIN_GATHERED_RANGE


def lower(
    sizing: Sizing, step: int = 1, method: AggregationMethod = METHODS[DEFAULT]
) -> Sizing | None:
    """Reduce memory use by ``step`` steps, or return None if that passes the minimum.

    Streaming and prefetch are reduced first, then the range size. The part size is fixed by the
    plan, so a retry produces the same bits and ETags.
    """
    least = least_range(method)
    for _ in range(step):
        if sizing.prefetch > 1 or sizing.is_streamed:
            fewer = max(1, sizing.prefetch // 2)
            sizing = replace(sizing, prefetch=fewer, is_streamed=False)
        elif sizing.range_bytes > least:
            sizing = replace(
                sizing, range_bytes=max(least, aligned(sizing.range_bytes // 2 + 4095))
            )
        else:
            return None
    return sizing


def body(part_bytes: int, header_bytes: int) -> int:
    """Return the size of part 1, which a header of over half a part enlarges.

    The result never decreases as ``part_bytes`` grows.
    """
    return max(part_bytes, min(part_bytes, 2 * header_bytes) + header_bytes)


def aligned(length: int) -> int:
    """Round down to whole pages, and therefore to whole elements."""
    return length // 4096 * 4096
