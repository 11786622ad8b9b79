"""Choose the part size, range size and prefetch from the functions' memory, timeout and platform.

Parts and ranges compete for one function's memory. The part size is decided first, because it is
final: a retry after an out-of-memory kill can shorten reads, but must write the same parts. If
requests are free, the aim is the shortest round, and otherwise the smallest bill (``cheapest.py``).

See ``memory.py`` for the memory model. Sizes are in bytes unless a name specifies MiB.
"""

from collections.abc import Iterator
from dataclasses import replace
from math import ceil

from gradsharding._coordinator.planning.sizing.cheapest import cheapest
from gradsharding._coordinator.planning.sizing.memory import (
    LADDER,
    LADDERS,
    MAX_PREFETCH,
    MIN_RANGE,
    Sizing,
    aligned,
)
from gradsharding._coordinator.planning.sizing.refusal import within_limits
from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._shared.transfer_sizes import PORTABLE_PARTS
from gradsharding_reducer.methods.base import Shape

PREFERRED_PART = LADDER[0][0]
"""A part uploads while the first block of the next one is folded, so a one-block part hides its
upload behind the whole next part. Larger parts hide no more and take memory from prefetching."""

MAX_BILLED_PART = 6 * PREFERRED_PART
"""The largest part if requests are billed. Beyond this size, fewer PUTs save little."""

MAX_MERGED_PART = 256 << 20
"""The largest part that serves only to stay within PORTABLE_PARTS. Sites send parts of this size
too, so a proxy in front of the store must accept it already."""

WHOLE_SHARD = 3 * PREFERRED_PART // 2
"""The longest shard that is read with one range per update even if requests are free. Halving it
would give ranges shorter than the chunks of a store, which then reads chunks twice."""

MAX_RANGE = 4 * PREFERRED_PART
"""The size beyond which ranges are not lengthened, and no more is prefetched."""

IN_FLIGHT = 2 * PREFERRED_PART
"""Bytes in flight that nearly saturate a function's network if requests are billed. Ranges are not
lengthened if that would leave fewer in flight."""

STREAMED_BLOCK = PREFERRED_PART // 4
"""The shortest block when streaming, unless it does not fit in memory."""

MAX_STREAMED_BLOCK = PREFERRED_PART
"""The longest block when streaming. Longer blocks leave each response idle for longer, which makes
rounds slower and less predictable."""

MAX_STREAMS = 500
"""With more objects a function uses range requests, since Lambda allows 1,024 open files."""

CONCURRENT_STREAMS = 2
"""Responses that a streaming function reads concurrently. Two saturate its network, and more
threads cost CPU. A method that holds a block of every update prefetches as far as memory allows."""

MAX_IDLE_SECONDS = 10
"""Maximum idle time of a response between blocks. Stores close connections idle for much longer."""

PREFERRED_RUNGS = 2
"""Number of top ladder rungs that are tried with ``PREFERRED_PART`` before any smaller part."""


def choose(request: SizingRequest) -> Sizing:
    """Choose a sizing that gives all shards the same number of parts.

    Raises RoundFailed, with the setting that fixes it: ModelTooLarge, MemoryTooSmall,
    MethodNeedsMemory or TimeoutTooShort.
    """
    request = within_limits(request)
    sizing = _preferred(request)
    if request.has_parts_in_files:
        return replace(sizing, has_parts_in_files=True)
    return _with_portable_parts(request, sizing) or sizing


def _with_portable_parts(request: SizingRequest, sizing: Sizing) -> Sizing | None:
    """Merge parts to stay within PORTABLE_PARTS. Return None if that is needless or impossible."""
    if request.fixed_part or not request.bodies:  # the parts are given, or are not uploaded
        return None
    total = request.size + request.header_bytes
    # The limit applies to each upload, and each file of a split output has its own.
    upload = (request.largest_file or request.size) + request.header_bytes
    if upload <= PORTABLE_PARTS * sizing.part_bytes:
        return None
    allowed = PORTABLE_PARTS * total // upload // request.shards  # parts per shard
    if not allowed:
        return None
    # Merging whole parts keeps the ranges about as long as they were.
    count = ceil(request.shard_bytes / sizing.part_bytes)
    merged = ceil(count / allowed)
    part = ceil(request.shard_bytes / ceil(count / merged))
    if part > min(MAX_MERGED_PART, request.bytes_within(request.timeout_seconds / 4)):
        return None
    read = request.even_range(part, sizing.range_bytes)
    prefetch = min(sizing.prefetch, request.max_prefetch(part, read, sizing.is_streamed))
    # Most stores allow more parts, so their rounds must not lose the reads that make them fast.
    if prefetch < min(sizing.prefetch, ceil(MAX_RANGE / read)):
        return None
    return Sizing(part, read, prefetch, sizing.is_streamed)


def _preferred(request: SizingRequest) -> Sizing:
    """Return the fastest or cheapest sizing, with as many parts as S3 allows."""
    least = request.least_part
    shard = request.shard_bytes
    ladder = LADDERS[request.method.shape]
    # A measurement pass holds no part body, and longer parts give shorter responses.
    preferred = max(least, PREFERRED_PART) if request.bodies else shard
    # An invocation resumes only between parts, so one part must fit the timeout with a margin.
    in_time = request.bytes_within(request.timeout_seconds / 2)
    max_part = request.fixed_part or min(shard, preferred, max(least, in_time))
    # Short ranges make a store read its chunks twice, so the part shrinks before they get short.
    rungs = [Sizing(max_part, *rung) for rung in ladder[:PREFERRED_RUNGS]]
    rungs += [Sizing(least, *rung) for rung in ladder]
    # The last rung fits, or within_limits would have raised.
    rung = next(rung for rung in rungs if request.spare_bytes(rung) >= 0)
    if request.platform.requests_cost:
        options = list(_billed_options(request, rung, max_part))
        # A single response leaves the network idle at times, which the estimate does not show.
        overlapping = [
            option for option in options if option.prefetch >= min(2, request.pace.objects)
        ]
        return cheapest(overlapping or options, request)
    whole = Sizing(shard, aligned(shard + 4095), ladder[0][1])
    if request.fixed_part:
        part = request.fixed_part
    elif max_part < shard <= min(WHOLE_SHARD, in_time) and request.spare_bytes(whole) >= 0:
        return Sizing(shard, whole.range_bytes, _useful_prefetch(request, shard, whole.range_bytes))
    else:
        part = _even_part(request, rung, max_part)
    read = request.even_range(part, rung.range_bytes)
    return Sizing(part, read, request.max_prefetch(part, read))


def _even_part(request: SizingRequest, rung: Sizing, max_part: int) -> int:
    """Return the largest part up to ``max_part`` that fits and divides a shard evenly."""
    least = request.least_part
    shard = request.shard_bytes
    header = request.header_bytes
    if request.bodies:
        # Prefetching has the first claim on memory, and the part grows into what is left.
        part = rung.part_bytes
        read = rung.range_bytes
        spare = request.spare_bytes(Sizing(part, read, request.max_prefetch(part, read)))
        body = int((spare + request.body_bytes(part)) / request.bodies)
        max_part = min(
            max_part, body if body >= 3 * header else body - header
        )  # inverts memory.body
    # The round waits for its slowest shard, so none may get a part more than the others.
    count = -(-shard // max_part)
    while (part := -(-shard // count)) > least:
        # The rung may have been chosen for a smaller part, and a part shorter than a range also
        # has a smaller accumulator.
        if request.spare_bytes(Sizing(part, request.even_range(part, rung.range_bytes), 1)) >= 0:
            return part
        count += 1
    return least


def _billed_options(request: SizingRequest, rung: Sizing, max_part: int) -> Iterator[Sizing]:
    """Yield the sizings that fit and save requests with longer parts, longer ranges or streams."""
    shard = request.shard_bytes
    longest = max_part
    if request.bodies and not request.fixed_part:
        # An interrupted part must be read again, so keep parts quick.
        timely = request.bytes_within(request.timeout_seconds / 8)
        longest = max(max_part, min(shard, MAX_BILLED_PART, timely))
    shortest = rung.part_bytes if request.bodies else max_part
    max_count = -(-shard // shortest)
    min_count = -(-shard // longest)
    # Only even divisions of a shard are candidates. A sample bounds the planning time.
    for count in range(max_count, min_count - 1, -max(1, (max_count - min_count) // 32)):
        part = max(request.least_part, -(-shard // count))
        if request.pace.objects <= MAX_STREAMS:
            yield from _streamed_options(request, part)
        for number, read in enumerate(_ranges(request, part, rung.range_bytes)):
            prefetch = _useful_prefetch(request, part, read)
            # The rung's own range is exempt from IN_FLIGHT: small functions can afford no more.
            if prefetch and (not number or prefetch * read >= IN_FLIGHT):
                yield Sizing(part, read, prefetch)


def _streamed_options(request: SizingRequest, part: int) -> list[Sizing]:
    """List sizings with blocks of at least STREAMED_BLOCK, or shorter if none fits."""
    max_block = min(MAX_STREAMED_BLOCK, request.bytes_within(MAX_IDLE_SECONDS))
    at_once = CONCURRENT_STREAMS if request.method.shape is Shape.STREAMING else MAX_PREFETCH
    found: list[Sizing] = []
    shortest = STREAMED_BLOCK
    while not found and shortest > max(MIN_RANGE, 2 * request.tile_bytes):
        for block in _ranges(request, part, shortest):
            fitting = request.max_prefetch(part, block, is_streamed=True)
            prefetch = min(fitting, at_once, request.pace.objects)
            if prefetch and block <= max_block:
                found.append(Sizing(part, block, prefetch, is_streamed=True))
        shortest //= 2
    return found


def _ranges(request: SizingRequest, part: int, shortest: int) -> Iterator[int]:
    """Yield range sizes, doubling from ``shortest`` up to a whole part."""
    yield request.even_range(part, shortest)
    while shortest < min(part, MAX_RANGE):
        shortest *= 2
        yield request.even_range(part, shortest)


def _useful_prefetch(request: SizingRequest, part: int, read: int) -> int:
    """Return the largest prefetch that fits in memory and still shortens the wait."""
    return min(request.max_prefetch(part, read), 1 + ceil(MAX_RANGE / read))
