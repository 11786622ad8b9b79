"""Estimate a round's time, invocations and store requests, independently of prices.

The model of one shard follows the reducer (``reduce.py``) and uses a platform's ``rates``::

    rate    = min(function_rate, prefetch * range / (request_seconds + range / connection_rate))
              when streaming: min(function_rate, min(prefetch, objects) * connection_rate)
    read    = max(bytes / rate, CPU seconds / share)     transfers overlap the CPU's work
    upload  = request_seconds + max(part / connection_rate, part * cpu.write / share)     per part
    stall   = max(0, upload - read / blocks)     an upload overlaps the next part's first block
              with a second buffer: max(0, upload - read / parts)
    billed  = read + (parts - calls) * stall + calls * (start_seconds + upload + request_seconds)
              when streaming, plus calls * (time to connect to each object)

Here ``share = min(1, memory / mib_per_processor)`` is the function's CPU share. Each invocation
uploads its last part and then its record after all reads have finished. Uploads do not reduce
download bandwidth. A round takes the slowest shard of each wave, plus the operator's own requests.
The CPU seconds cover receiving, decoding, folding, quantizing and hashing (``cpu.py``).
Encoded updates shorten each read, but not the blocks, so they need as many requests as others.
Request counts cover the clients' uploads, the reducers, the operator and the readers' downloads.

Assumptions about the reducer and the protocol are constants in this module and its imports.
Those about AWS are in ``aws_rates``, and its prices in ``platforms/aws_lambda/prices.py``. Sizes
are in bytes and times in seconds unless a name specifies otherwise.

The counts were taken from fault-free rounds and are checked by a test.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil
from statistics import NormalDist
from typing import NamedTuple

from gradsharding._coordinator.planning.estimates.cpu import XEON, CpuTimes
from gradsharding._coordinator.planning.inputs.sampling import SAMPLED_TENSORS
from gradsharding._coordinator.planning.outputs.parts import assign_parts
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.cheapest import (
    CONNECTION_RATE,
    CPU_TO_COMPARE,
    CPU_TO_SORT,
    FUNCTION_RATE,
    REQUEST_SECONDS,
    START_SECONDS,
    to_open,
)
from gradsharding._coordinator.planning.sizing.pace import BYTES_PER_SECOND
from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.scatter import Scatter
from gradsharding._coordinator.planning.sizing.sizes import choose
from gradsharding._coordinator.planning.sizing.task_size import Tasks
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._shared.transfer_sizes import part_size, patch_piece_size, range_size
from gradsharding.api.platforms import Capabilities
from gradsharding_reducer.methods import DEFAULT as DEFAULT_METHOD
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import AggregationMethod, Shape

_MULTIPART_PUTS = 3
"""Requests at a PUT's price besides the parts: to find an interrupted upload, start and complete."""


@dataclass(frozen=True, slots=True)
class Rates:
    """The speed of a platform's functions and store.

    A function gets the ``platform``'s CPU share, at most one CPU since the fold is single-threaded.
    """

    platform: Capabilities

    function_rate: float
    """Network throughput of a function in bytes/s, regardless of its memory."""

    connection_rate: float
    """Throughput of one connection to the store, in bytes/s."""

    request_seconds: float
    """Time to the first byte of a response."""

    start_seconds: float
    """Startup time before the reducer runs, assumed for every invocation."""

    spread: float
    """Coefficient of variation of an invocation's duration, used to estimate stragglers."""

    cpu: CpuTimes = XEON
    """The speed of one whole core."""


def aws_rates(platform: Capabilities, cpu: CpuTimes = XEON) -> Rates:
    """Return the speed of Lambda and S3, which the planner assumes wherever requests are billed."""
    return Rates(
        platform=platform,
        function_rate=FUNCTION_RATE,
        connection_rate=CONNECTION_RATE,
        request_seconds=REQUEST_SECONDS,
        start_seconds=START_SECONDS,
        # Fitted to the paper's table.
        spread=0.058,
        cpu=cpu,
    )


ROUND_WAVES = 14
MEASURING_WAVES = 9
VECTOR_WAVES = 5
"""The coordinator's requests in a row from the last update to the manifest: per round, per
measuring pass, and per state vector or output file. Tests count them."""

SERIES_WAVES = 26
"""Replaces ``ROUND_WAVES`` in a series: from the last update until an invited site holds the
next model, under the operator. The simulation counts them."""

SHARD_SECONDS = 0.003
"""The coordinator's assumed time per shard, to sign and send its task and to check its record."""

TIMEOUT_MARGIN = 5
"""Seconds that the reducer reserves for its record and response. A shard that needs longer resumes
in another invocation."""


@dataclass(frozen=True, slots=True)
class Work:
    """A round's workload: ``sources`` updates and an output with ``size`` bytes of data.

    ``readers`` download the output, or its patch. None means that every client does.
    """

    size: int
    header_bytes: int
    sources: int
    timeout_seconds: int = 900
    readers: int | None = None
    tasks: Tasks | None = None
    """The contents of the tasks. None assumes one extent per source and few parts."""
    tuning: Tuning = DEFAULT
    """The tuning that the round would use."""
    clients: int | None = None
    """Number of clients that upload an update. None means ``sources``."""
    folders: tuple[int, ...] = ()
    """The file count of each multi-file update."""
    method: AggregationMethod = METHODS[DEFAULT_METHOD]
    read_bytes: int | None = None
    """Total bytes that functions read. None assumes ``size`` per source, base and state vector."""
    files: int = 0
    """The file count of a multi-file output, or 0 for a single file without an index."""
    saved_bytes: int = 0
    """The bytes that encodings save, over all sources. Negative if these have wider dtypes."""
    update_bytes: int | None = None
    """The mean size of an update. None assumes that of the output."""
    patch_bytes: int = 0
    """The size of the patch, if the method writes one."""
    opens_next_round: bool = False
    """Whether the time lasts until the sites of a series hold the output."""
    writes_site_record: bool = False
    """Whether the round stores each member's values."""
    shares_view: bool = False
    """Whether the round writes the shared view of its manifest."""
    samples: int = 0
    """The number of reads with which the coordinator samples the updates and the base."""
    decoded: Mapping[str, int] = field(default_factory=dict, hash=False)
    """The number of quantized values in all sources, by encoding."""
    quantized: Mapping[str, int] = field(default_factory=dict, hash=False)
    """The number of quantized values in the patch, by encoding."""
    may_slice: bool = False
    """Whether several functions may share a part. See ``slicing.py``."""

    @property
    def base_objects(self) -> int:
        """Number of base and state objects that are read."""
        return self.method.beside if self.tasks is None else self.tasks.base_objects

    @property
    def objects(self) -> int:
        """Number of objects that are read, counting a multi-file update as one."""
        return self.sources + self.base_objects

    def read_length(self, range_bytes: int) -> int:
        """Return the length of one read, given the maximum ``range_bytes``."""
        return range_bytes if self.tasks is None else self.tasks.read_length(range_bytes)

    @property
    def readings(self) -> float:
        """The bytes read, counted in the output's dtypes, as a multiple of the model size."""
        if self.read_bytes is None:
            return self.sources + self.method.beside
        return (self.read_bytes + self.saved_bytes) / self.size

    @property
    def density(self) -> float:
        """The bytes transferred for each byte that ``readings`` counts."""
        return self.read_bytes / (self.read_bytes + self.saved_bytes) if self.read_bytes else 1.0

    @property
    def writings(self) -> float:
        """The bytes written, as a multiple of the model size."""
        if not self.patch_bytes:
            return self.method.outputs
        return self.method.outputs - 1 + self.patch_bytes / self.size


@dataclass(frozen=True, slots=True)
class Effort:
    """The estimated resource use of a round with functions of ``memory_mib``.

    ``seconds`` is the wall time from the last update to the manifest. In a series, it lasts until
    a site holds the next model, without the time that the bytes take on the site's own link.
    ``billed_seconds`` is the sum over all invocations. ``gets`` and ``puts`` count store requests,
    and ``input_gets`` those of the ``gets`` with which whole shards read their inputs.
    """

    memory_mib: int
    shards: int
    sizing: memory.Sizing
    seconds: float
    billed_seconds: float
    calls: int
    gets: int
    puts: int
    input_gets: int = field(default=0, kw_only=True)
    slices: int = field(default=0, kw_only=True)


@dataclass(frozen=True, slots=True)
class ShardTime:
    """The total duration of a shard and its number of invocations."""

    seconds: float
    calls: int


def effort(work: Work, memory_mib: int, shards: int, concurrency: int, rates: Rates) -> Effort:
    """Estimate ``work`` on at most ``shards`` functions, of which ``concurrency`` run at once.

    Raises RoundFailed, as planning does, if it exceeds the memory, timeout or task size limit.
    """
    sizing = _sizing(work, memory_mib, shards, rates.platform)
    loads = _loads(work, sizing.part_bytes, shards)
    if any(parts > 1 for parts, _ in loads):
        sizing = _with_second_buffer(work, sizing, memory_mib, shards)
    kinds = list(zip(loads, _reads(work, loads), strict=True))
    # Most shards of a wide round are alike, and the planner estimates several counts.
    time_of = {
        (load, read_bytes): shard_time(work, sizing, memory_mib, *load, rates, read_bytes)
        for load, read_bytes in set(kinds)
    }
    times = [time_of[kind] for kind in kinds]
    calls = sum(time.calls for time in times)
    parts = sum(count for count, _ in loads)
    ranges = ceil(min(sizing.part_bytes, work.size) / work.read_length(sizing.range_bytes))
    scatter = Scatter() if work.tasks is None else work.tasks.scatter
    reads = calls * work.objects + scatter.breaks
    if not sizing.is_streamed:
        readings = work.readings + work.sources * scatter.short_gap_bytes / max(work.size, 1)
        reads = scatter.ranged_gets(
            ceil(parts * ranges * readings), work.objects, work.base_objects
        )
    outputs = work.method.outputs
    clients = work.sources if work.clients is None else work.clients
    readers = clients if work.readers is None else work.readers
    reading = of_readers(readers, work.size + work.header_bytes, work.files, work.patch_bytes)
    fixed = total((1, ROUND), (outputs - 1, VECTOR), (work.files, FILE)) if outputs else MEASURING
    operator = total(
        (1, fixed),
        (1, repeated_checks(max(0, outputs - 1))),
        (work.base_objects if outputs else 0, BEFORE),
        (0 if outputs else len(loads), SHARD),
        (work.writes_site_record + work.shares_view, Requests(0, 1)),
        (1, Requests(work.samples, 0)),
    )
    update_bytes = work.update_bytes or work.size + work.header_bytes
    updates = of_updates(
        update_bytes,
        clients,
        work.folders,
        work.tuning.site_part_bytes,
        is_on_aws=work.tuning.is_on_aws,
    )
    headers = max(outputs, work.files)
    records = calls
    billed = sum(time.seconds for time in times)
    at_once = min(len(loads), concurrency)
    return Effort(
        memory_mib=memory_mib,
        shards=len(loads),
        sizing=sizing,
        seconds=coordinator_seconds(work, len(loads), rates)
        + ceil(len(loads) / concurrency)
        * max(time.seconds for time in times)
        * straggling(at_once, rates.spread),
        billed_seconds=billed,
        calls=calls,
        gets=operator.gets + updates.gets + reads + headers + reading,
        puts=operator.puts + updates.puts + parts * outputs + records,
        input_gets=reads,
    )


def coordinator_seconds(work: Work, shards: int, rates: Rates) -> float:
    """Estimate the part of a round that passes before and after its functions run."""
    outputs = work.method.outputs
    waves = ROUND_WAVES + (outputs - 1 + work.files) * VECTOR_WAVES if outputs else MEASURING_WAVES
    if work.opens_next_round:
        waves += SERIES_WAVES - ROUND_WAVES
    return rates.request_seconds * waves + SHARD_SECONDS * shards


def _sizing(work: Work, memory_mib: int, shards: int, platform: Capabilities) -> memory.Sizing:
    if work.tasks is not None:
        return work.tasks.sizing(memory_mib, shards, work.timeout_seconds, work.tuning, platform)
    request = SizingRequest(
        memory_mib=memory_mib,
        size=work.size,
        header_bytes=work.header_bytes,
        shards=shards,
        sources=work.sources,
        timeout_seconds=work.timeout_seconds,
        min_part=work.tuning.min_part,
        method=work.method,
        bodies=float(work.method.outputs),
        platform=platform,
    )
    return choose(request)


def _with_second_buffer(
    work: Work, sizing: memory.Sizing, memory_mib: int, shards: int
) -> memory.Sizing:
    tasks = work.tasks
    if tasks is None or not tasks.wants_second_buffer:
        return sizing
    task_bytes = tasks.at_most(shards, work.tuning).memory_bytes
    return tasks.with_second_buffer(sizing, task_bytes, memory_mib)


def shard_time(
    work: Work,
    sizing: memory.Sizing,
    memory_mib: int,
    parts: int,
    output_bytes: int,
    rates: Rates,
    read_bytes: float | None = None,
) -> ShardTime:
    """Estimate the duration of a shard with ``parts`` parts and ``output_bytes`` of the output.

    ``read_bytes`` are counted in the output's dtypes, and default to the average for a shard of that
    size.
    """
    share = rates.platform.share(memory_mib)
    if read_bytes is None:
        read_bytes = work.readings * output_bytes
    length = work.read_length(sizing.range_bytes)
    if sizing.is_streamed:
        rate = min(sizing.prefetch, work.objects) * rates.connection_rate
    else:
        stored = length * work.density
        request_rate = stored / (rates.request_seconds + stored / rates.connection_rate)
        rate = sizing.prefetch * request_rate
    rate = min(rates.function_rate, rate)
    ranges = max(1, ceil(output_bytes / parts / length))
    # The fold goes on for one stretch during an upload: a block, or a part with a second buffer.
    stretches = parts if sizing.has_second_buffer else parts * ranges
    written = output_bytes * work.writings
    received = read_bytes * work.density
    part_bytes = written / parts
    upload = _upload_seconds(part_bytes, share, rates)
    cpu_seconds = received * rates.cpu.read
    if coding := rates.cpu.coding(work.decoded, work.quantized):
        cpu_seconds += coding * read_bytes / (work.readings * work.size)
    hashed_meanwhile = written - part_bytes
    if upload and rates.cpu.hashes_while_sending:
        # The fold competes with an upload for one stretch. It then waits, which counts as a stall.
        overlap = max(received / rate, cpu_seconds / share) / stretches
        hashed_meanwhile *= min(1.0, overlap / upload)
    cpu_seconds += hashed_meanwhile * rates.cpu.write
    read = max(received / rate, cpu_seconds / share)
    # Reading pauses while the ranges of all updates are sorted or compared.
    if work.method.shape is Shape.GATHER and work.method.outputs:
        read += read_bytes * CPU_TO_SORT / share
    if pairs := work.method.compared_pairs(work.sources):
        read += pairs * output_bytes * CPU_TO_COMPARE / share
    else:
        read += work.method.calculation(work.sources) * output_bytes / BYTES_PER_SECOND / share
    stretch = read / stretches
    busy = read + parts * max(0.0, upload - stretch)
    # `busy` includes the rest of the last part's upload.
    overhead = rates.start_seconds + min(upload, stretch) + rates.request_seconds
    if sizing.is_streamed:
        overhead += to_open(work.objects, sizing.prefetch, rates.request_seconds, share)
    calls = ceil(busy / max(1.0, work.timeout_seconds - TIMEOUT_MARGIN - overhead))
    return ShardTime(calls * overhead + busy, calls)


def _upload_seconds(part_bytes: float, share: float, rates: Rates) -> float:
    """Return the time to hash and send one part of every output."""
    if not part_bytes:  # a measurement pass uploads nothing
        return 0.0
    sending = part_bytes / rates.connection_rate
    hashing = part_bytes * rates.cpu.write / share
    if rates.cpu.hashes_while_sending:
        return rates.request_seconds + max(sending, hashing)
    return rates.request_seconds + sending + hashing


def _reads(work: Work, loads: Sequence[tuple[int, int]]) -> Iterator[float | None]:
    """Yield the bytes that each shard reads if the round selects only some tensors, else None.

    A shard reads the selected tensors of the updates, and its whole range of the base and state.
    """
    runs = () if work.tasks is None else work.tasks.runs
    combined = sum(run.end - run.start for run in runs)
    if combined in (0, work.size):
        yield from (None for _ in loads)
        return
    base_readings = work.readings - combined * work.sources / work.size
    starts = [run.start for run in runs]
    ends = [run.end for run in runs]
    end = -work.header_bytes
    for _, length in loads:
        start = end
        end = end + length
        overlapping = runs[bisect_right(ends, start) : bisect_left(starts, end)]
        here = sum(min(run.end, end) - max(run.start, start) for run in overlapping)
        yield here * work.sources + base_readings * length


def straggling(calls: int, spread: float) -> float:
    """Return the expected ratio of the slowest of ``calls`` concurrent invocations to the mean.

    ``1 + spread * E[largest of n standard normals]``, by Blom's approximation (Statistical
    Estimates and Transformed Beta-Variables, 1958): ``E = quantile((n - 0.375) / (n + 0.25))``.
    """
    return 1 + spread * NormalDist().inv_cdf((calls - 0.375) / (calls + 0.25)) if calls > 1 else 1.0


def _loads(work: Work, part_bytes: int, shards: int) -> list[tuple[int, int]]:
    """Return each shard's part count and size. The parts of a round with a patch are known."""
    if work.tasks is None or work.tasks.patch is None:
        return list(_even_loads(work.size + work.header_bytes, part_bytes, shards))
    parts = work.tasks.patch.parts
    ends = [0, *(part.end + work.header_bytes for part in parts)]
    return [
        (last - first + 1, ends[last] - ends[first - 1])
        for first, last in assign_parts(len(parts), shards)
    ]


def _even_loads(total: int, part_bytes: int, shards: int) -> Iterator[tuple[int, int]]:
    """Yield each shard's part count and size, like ``parts.cut`` and ``assign_parts`` without alignment."""
    parts = max(1, ceil(total / part_bytes))
    count = min(parts, shards)
    for i in range(count):
        first = parts * i // count
        last = parts * (i + 1) // count
        yield last - first, min(total, last * part_bytes) - first * part_bytes


class Requests(NamedTuple):
    """Request counts by price class: ``gets`` (GET, HEAD) and ``puts`` (PUT, POST, LIST)."""

    gets: int
    puts: int


ROUND = Requests(8, 12)
"""Operator requests per round."""

MEASURING = Requests(5, 4)
"""Operator requests per revision before the last, such as a measurement pass."""

VECTOR = Requests(6, 6)
"""Operator requests per state vector or patch, each completed and checked like the model."""

FILE = Requests(8, 6)
"""Operator requests per file of a split output. Completed files are not checked again."""

CLIENT = Requests(1, 0)
"""Operator requests per update file, to read its header. An index, or a header over 64 KiB, takes
two."""

SAMPLE = Requests(SAMPLED_TENSORS, 0)
"""The most operator requests per sampled update or base. A manifest does not tell their number."""

BEFORE = Requests(2, 0)
"""Operator requests per base or previous state object."""

SHARD = Requests(1, 0)
"""Operator requests per shard of a measuring revision. Other records are known from the responses."""


def total(*counted: tuple[int, Requests]) -> Requests:
    """Sum ``(count, requests)`` pairs."""
    return Requests(
        sum(times * requests.gets for times, requests in counted),
        sum(times * requests.puts for times, requests in counted),
    )


def of_updates(
    size: int,
    clients: int,
    folders: Collection[int] = (),
    max_part: int | None = None,
    *,
    is_on_aws: bool = False,
) -> Requests:
    """Count the clients' PUTs and the operator's GETs for updates of ``size`` bytes.

    ``folders`` gives the file count of each multi-file update. A manifest does not record the
    files' sizes, so they are assumed to be equal. ``max_part`` limits the parts of the others.
    """
    sent = (clients - len(folders)) * _upload_puts(size, max_part, is_on_aws)
    sent += sum(files * _upload_puts(ceil(size / files), None, is_on_aws) + 1 for files in folders)
    read = clients + len(folders) + sum(folders)
    return total((read, CLIENT), (1, Requests(0, sent)))


def repeated_checks(companions: int) -> Requests:
    """Count the GETs beyond ``VECTOR`` in a round with this many state vectors and patches.

    The outputs are completed one by one, and all are checked again after each. ``VECTOR`` includes
    those checks for up to two.
    """
    return Requests(companions * max(0, companions - 2), 0)


def of_readers(readers: int, size: int, files: int = 0, patch_bytes: int = 0) -> int:
    """Count the GETs that download an output of ``size`` bytes, or its patch if it has one.

    ``files`` is the file count of a multi-file output, which also has an index.
    """
    if patch_bytes:
        return readers * ceil(patch_bytes / range_size(patch_bytes, patch_piece_size(patch_bytes)))
    file_bytes = max(1, ceil(size / max(1, files)))
    ranges = ceil(file_bytes / range_size(file_bytes))
    return readers * (files * ranges + 1 if files else ranges)


def _upload_puts(size: int, max_part: int | None, is_on_aws: bool) -> int:
    """Count the requests that upload a file: one PUT, or those of a multipart upload."""
    part_bytes = part_size(size, is_on_aws=is_on_aws)
    if max_part is not None:
        part_bytes = min(part_bytes, max_part)
    parts = ceil(size / part_bytes)
    return 1 if parts <= 1 else parts + _MULTIPART_PUTS


def of_multipart_update(parts: int) -> Requests:
    """Count the requests of ``of_updates`` for one file whose number of parts is known."""
    return total((1, CLIENT), (1, Requests(0, parts + _MULTIPART_PUTS)))
