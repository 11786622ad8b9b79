"""How functions cut their share of an output into parts, and these into ranges, where each request to the
store is paid for. Pure.

A part less is a PUT less, and for each output one; a range less of a part is a GET less of every object, and
a function that streams needs one GET of each object for all of its parts. But long ranges leave less memory for
reads at once, who sends a part waits for as much of the upload as the first block of the next one does not
hide, and a function's time is paid for, too.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gradsharding.planning.memory import Sizing

PUT_IN_GETS = 12.5
GB_SECOND_IN_GETS = 42
"""What a PUT and a function's time cost on AWS, in GETs: $0.005 and $0.0004 per 1,000, and
$0.0000166667 for a GB-second."""

FUNCTION_RATE = 75e6
"""Bytes per second that a function of AWS Lambda gets. Observed; bursts of the first 300 MB are left out."""

CONNECTION_RATE = 60e6
"""Of one S3 connection: 60-90 MB/s were measured, the lower end is taken. The paper's one-connection reads
fit 56."""

REQUEST_SECONDS = 0.074
"""Within a region: fitted to the paper's table, see ``docs/cost.md``."""

CPU_TO_CONNECT = 3.8e-3
"""Processor seconds of one more connection over TLS (measured). A function that streams has one for each
object, others a few."""

CPU_TO_BEGIN = 0.6e-3
"""Processor seconds by which each block of an object costs more, however long it is, in a function with a
small share of a processor: measured with a fourteenth, by cgroups. It is here so that blocks are not short without
need; how much of it AWS has is not known, and estimates (``cost.py``) leave it out."""

CPU_TO_READ = (0.37 + 0.20 + 0.15) / 1e9
"""Processor seconds a byte: http.client into a buffer 0.37 a GB, AES-GCM at 5 GB/s 0.20, float64
fold 0.15 (measured)."""

CPU_TO_WRITE = (1.1 + 0.5) / 1e9
"""Processor seconds a byte of output: MD5 at 0.9 GB/s and SHA-256 at 2.1 GB/s (measured). Beside
the fold, but for the last part of a call."""


def cheapest(
    sizings: Iterable[Sizing],
    *,
    share: int,
    objects: int,
    outputs: int,
    bodies: float,
    memory_mib: int,
    processor: float,
    timely: float,
) -> Sizing:
    """Which of these costs least, of those whose parts take less than ``timely`` seconds; else the one whose
    parts are quickest.

    ``share`` bytes of ``objects`` are read, and ``bodies`` times as many written, in one PUT for each part
    of each of the ``outputs``, by a function with ``memory_mib`` and so much of a ``processor``.
    """
    # Somebody waits for the functions, too: no second is worth less than one with 256 MiB.
    second = max(256, memory_mib) / 1024 * GB_SECOND_IN_GETS
    writing = 1 / CONNECTION_RATE + CPU_TO_WRITE / processor
    beginning = CPU_TO_BEGIN * (1 / processor - 1)  # with a whole one a block costs no more

    def price(sizing: Sizing) -> tuple[float, float]:
        parts = ceil(share / sizing.part_bytes)
        ranges = ceil(sizing.part_bytes / sizing.range_bytes)
        length = sizing.part_bytes / ranges
        opening = 0.0
        if sizing.is_streamed:
            one = length / CONNECTION_RATE / min(sizing.prefetch, objects)
            opening = to_open(objects, sizing.prefetch, REQUEST_SECONDS, processor)
        else:
            one = (REQUEST_SECONDS + length / CONNECTION_RATE) / sizing.prefetch
        reading = max(one, length / FUNCTION_RATE, length * CPU_TO_READ / processor)
        block = objects * (reading + beginning)
        upload = REQUEST_SECONDS + bodies * sizing.part_bytes * writing
        hidden = min(upload, block)
        # Behind the last part nothing is read.
        seconds = opening + parts * (ranges * block + upload - hidden) + hidden
        late = max(0.0, opening + ranges * block + upload - timely)
        gets = objects if sizing.is_streamed else parts * ranges * objects
        return late, parts * outputs * PUT_IN_GETS + gets + seconds * second

    return min(sizings, key=price)


def to_open(objects: int, at_once: int, request_seconds: float, processor: float) -> float:
    """Seconds until a function that streams has the first bytes of all its objects, beyond reading them."""
    return objects * (request_seconds / min(at_once, objects) + CPU_TO_CONNECT / processor)
