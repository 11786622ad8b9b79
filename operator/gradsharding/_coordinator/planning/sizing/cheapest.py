"""Choose part sizes and range sizes on platforms that bill each store request.

Each part costs one PUT per output, and each range one GET per object. A streaming function needs
only one GET per object for all its parts. Function time is billed too: long ranges leave less
memory for concurrent reads, and a function waits for whatever portion of a part's upload is not
hidden behind the first block of the next part.

Changing a coefficient here changes the plans of existing rounds. The estimates that users see take
the CPU time of reading and writing from ``estimates/cpu.py`` instead. Timeouts do not depend on
this module: ``pace.py`` assumes a slow reducer without native kernels.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gradsharding._coordinator.planning.sizing.memory import Sizing
    from gradsharding._coordinator.planning.sizing.request import SizingRequest

PUT_IN_GETS = 12.5
GB_SECOND_IN_GETS = 42
"""AWS prices of a PUT and of a GB-second, in GETs: $0.005 per 1,000 PUTs, $0.0004 per 1,000 GETs
and $0.0000166667 per GB-second."""

FUNCTION_RATE = 75e6
"""Observed throughput of a Lambda function in bytes/s, ignoring the burst of the first 300 MB."""

CONNECTION_RATE = 60e6
"""Throughput of one S3 connection in bytes/s: the low end of the measured 60-90 MB/s. The paper's
single-connection reads fit 56 MB/s."""

REQUEST_SECONDS = 0.074
"""Request latency within a region, fitted to the paper's table. See ``docs/benchmarks/cost.md``."""

START_SECONDS = 0.5
"""A cold start of Python and numpy; AWS: "under 100 ms to over 1 s". It is billed, since August
2025 for zip packages too."""

CPU_TO_READ = 1.6 / 1e9
"""CPU seconds to read a byte over TLS and fold it into a mean."""

CPU_TO_SORT = 0.23 / 1e9
"""Additional CPU seconds per byte read for a median of 20 F32 updates. This and the next value come
from ``python -m benchmarks methods`` with release 0.2.0 on an AMD EPYC."""

CPU_TO_COMPARE = 0.041 / 1e9
"""Additional CPU seconds per byte of an F32 model for the distance of one pair of updates."""

CPU_TO_WRITE = (1.1 + 0.5) / 1e9
"""Measured CPU seconds per byte written: MD5 at 0.9 GB/s and SHA-256 at 2.1 GB/s. Hashing overlaps
the fold, except for the last part of an invocation."""

CPU_TO_CONNECT = 3.8e-3
"""Measured CPU seconds per TLS connection. A streaming function opens one per object; other
functions open only a few."""

CPU_TO_BEGIN = 0.6e-3
"""Fixed CPU seconds per block of an object on a small CPU share, measured with 1/14 of a CPU under
cgroups. It discourages needlessly short blocks. Its value on AWS is unknown, so the estimates in
``cost.py`` omit it."""


def cheapest(sizings: Iterable[Sizing], request: SizingRequest) -> Sizing:
    """Return the cheapest sizing whose parts take under half the timeout, else the fastest.

    Prices are those of one function, in GETs.
    """
    objects = request.pace.objects
    processor = request.platform.share(request.memory_mib)
    second = request.memory_mib / 1024 * GB_SECOND_IN_GETS
    writing = 1 / CONNECTION_RATE + CPU_TO_WRITE / processor
    beginning = CPU_TO_BEGIN * (1 / processor - 1)  # zero with a whole CPU

    def price(sizing: Sizing) -> tuple[float, float]:
        parts = ceil(request.shard_bytes / sizing.part_bytes)
        ranges = ceil(sizing.part_bytes / sizing.range_bytes)
        length = sizing.part_bytes / ranges
        opening = 0.0
        if sizing.is_streamed:
            transfer_seconds = length / CONNECTION_RATE / min(sizing.prefetch, objects)
            opening = to_open(objects, sizing.prefetch, REQUEST_SECONDS, processor)
        else:
            transfer_seconds = (REQUEST_SECONDS + length / CONNECTION_RATE) / sizing.prefetch
        # The slowest of the connections, the network and the CPU sets the pace.
        reading = max(transfer_seconds, length / FUNCTION_RATE, length * CPU_TO_READ / processor)
        block = objects * (reading + beginning)
        upload = REQUEST_SECONDS + request.bodies * sizing.part_bytes * writing
        hidden = min(upload, block)
        # No read hides the upload of the last part.
        seconds = opening + parts * (ranges * block + upload - hidden) + hidden
        late = max(0.0, opening + ranges * block + upload - request.timeout_seconds / 2)
        gets = objects if sizing.is_streamed else parts * ranges * objects
        return late, parts * request.method.outputs * PUT_IN_GETS + gets + seconds * second

    return min(sizings, key=price)


def to_open(objects: int, at_once: int, request_seconds: float, processor: float) -> float:
    """Return the seconds that a streaming function needs to open all its objects."""
    return objects * (request_seconds / min(at_once, objects) + CPU_TO_CONNECT / processor)
