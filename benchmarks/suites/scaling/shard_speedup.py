"""Measure the wall-clock time of a round with 1, 2, 4 and more shards, when bandwidth limits each function.

    python -m benchmarks shard_speedup    # five minutes, and 4 GB of disk
    python -m benchmarks shard_speedup --shards 4 --clients 2 --rate 100    # seconds

Every function reaches the store through its own throttling proxy, whose rate is so low that two cores can serve all
of them. A round is timed from listing the updates to cleaning up after the manifest. Reducers are warm.

The round with one shard takes as long as all the others together, so it runs alongside them. Only the rounds with
the most shards, where CPU time matters most, have the machine to themselves.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import tempfile
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from baselines.ours import MeasuredPlatform
from harness.arguments import parser_for, positive
from harness.backend import local_backend
from harness.layouts import Layout
from harness.measured_store import EndpointPool
from harness.native import Native
from harness.specs import TIMEOUT_SECONDS, round_spec
from harness.updates import Workload, verified_digest
from suites.micro.recording import add_output_option, record, save

from gradsharding._coordinator.planning.sizing.memory import MIN_PART
from gradsharding._coordinator.platforms.local.pool import ReducerPool
from gradsharding._tools.running.rounds import run_on_platform

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from harness.backend import LocalBackend

DEFAULT = {"shards": 32, "clients": 11, "rate": 8}
"""One shard takes four minutes. Below 3 MB/s, it would need a second invocation."""
MEMORY_MIB = 256
REPEATS = 3
"""Rounds with the most shards. The others are long enough to be measured once."""


@dataclass
class Rounds:
    """Rounds over one workload that share their reducers, and the times and outputs so far."""

    backend: LocalBackend
    work: Workload
    reducers: ReducerPool
    seconds: dict[int, list[float]] = field(default_factory=dict)
    outputs: list[str] = field(default_factory=list)

    async def sweep(self, counts: Sequence[int]) -> None:
        """Measure each of the ascending shard counts, which start at 1."""
        await self._run(counts[-1], is_timed=False)  # starts the reducers
        await asyncio.gather(self._measure(counts[:1]), self._measure(counts[1:-1]))
        await self._measure([counts[-1]] * REPEATS)

    async def _measure(self, counts: Iterable[int]) -> None:
        for shards in counts:
            seconds = await self._run(shards)
            self.seconds.setdefault(shards, []).append(seconds)
            print(f"{shards} shards: {seconds:.2f} s", flush=True)

    async def _run(self, shards: int, *, is_timed: bool = True) -> float:
        backend, server = self.backend, self.backend.store.server
        self.outputs.append(output := f"out/{next(backend.numbers)}.safetensors")
        spec = round_spec(
            self.work,
            store={"endpoint": server.endpoint, "region": server.region},
            bucket=backend.bucket_name,
            output={"key": output},
            memory_mib=MEMORY_MIB,
            shards=shards,
        )
        bucket = backend.bucket()
        platform = MeasuredPlatform(backend, MEMORY_MIB, shards, self.reducers)
        started = time.monotonic()
        finished = await run_on_platform(spec, bucket, bucket, platform, False, lambda *_: None)
        seconds = time.monotonic() - started
        # While reducers start, a shard may well be slow enough to get a duplicate.
        if not finished.succeeded or (is_timed and len(platform.costs) != shards):
            raise RuntimeError(
                f"The round with {shards} shards ended after {len(platform.costs)} invocations: {finished.message}"
            )
        return seconds


def measure(backend: LocalBackend, shards: int, clients: int, rate: int) -> dict[str, Any]:
    """Time the rounds of the smallest model that has a part for each of ``shards``."""
    work = Workload(Layout("flat", (("weight", (shards * MIN_PART // 4,)),)), clients)
    work.upload_updates(backend.bucket())
    store = urlsplit(backend.store.server.endpoint)
    warm = ReducerPool(idle_seconds=2 * TIMEOUT_SECONDS)  # most wait out the one-shard round
    with Native() as native, contextlib.ExitStack() as proxies, warm as reducers:
        endpoints = [
            proxies.enter_context(native.throttled(store.hostname, store.port, rate * 1e6))
            for _ in range(shards)
        ]
        limited = replace(backend, pool=EndpointPool(endpoints, shared=False))
        rounds = Rounds(limited, work, reducers)
        asyncio.run(rounds.sweep([1 << power for power in range(shards.bit_length())]))
    one = rounds.seconds[1][0]
    return {
        "model_bytes": work.layout.size,
        "sha256": verified_digest(work, backend.bucket(), rounds.outputs),
        "rounds": [
            {"shards": count, "seconds": seconds, "speedup": one / statistics.median(seconds)}
            for count, seconds in sorted(rounds.seconds.items())
        ],
    }


def main() -> None:
    """Measure the rounds and save the result."""
    parser = parser_for(__doc__)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--shards", type=int, choices=(2, 4, 8, 16, 32), help=f"the most shards {default}")
    add("--clients", type=positive, metavar="N", help=f"number of updates {default}")
    add("--rate", type=positive, metavar="MB", help=f"MB/s per function and direction {default}")
    add_output_option(parser)
    parser.set_defaults(**DEFAULT)
    options = parser.parse_args()
    workload = {name: getattr(options, name) for name in DEFAULT}
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-") as folder,
        local_backend(Path(folder)) as backend,
    ):
        results = measure(backend, **workload)
    print(f"{results['rounds'][-1]['speedup']:.1f} times faster with {options.shards} shards")
    save("shard_speedup", record(results, **workload), options.output, workload == DEFAULT)
