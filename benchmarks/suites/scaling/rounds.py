"""Run whole rounds with a growing number of clients or a growing model."""

from __future__ import annotations

import os
import resource
import sys
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from baselines.ours import GradsSharding
from harness import layouts
from harness.backend import LocalBackend, total_peak_bytes
from harness.updates import Workload

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from harness.layouts import Layout


MIB = 1 << 20
SHARDS, MEMORY_MIB = 4, 256
MODEL_CLIENTS = 2


@dataclass(frozen=True)
class Sizes:
    """The client counts, their model, and the model sizes to measure."""

    clients: tuple[int, ...] = (4, 20, 100, 400, 1000)
    clients_layout: Layout = field(default_factory=lambda: layouts.small(4 * MIB // 4))
    models_mib: tuple[int, ...] = (64, 128, 256, 512, 1024, 2048, 4096, 8192)


DEFAULT = Sizes()


class Measurement(NamedTuple):
    """One round: its wall-clock time, its functions' CPU time, and their largest and total resident bytes."""

    clients: int
    model_bytes: int
    repeat: int
    seconds: float
    cpu_seconds: float
    largest_peak: int
    peak_at_once: int
    calls: int
    load: float


def clients(
    backend: LocalBackend,
    limit: int,
    repeats: int,
    log: Callable[[str], object],
    sizes: Sizes = DEFAULT,
) -> list[Measurement]:
    """Run rounds with up to ``limit`` clients. Each round reuses the updates of the previous one."""
    rows, uploaded = [], 0
    for count in _up_to(sizes.clients, limit):
        work = Workload(sizes.clients_layout, count)
        work.upload_updates(backend.bucket(), skip=uploaded)
        uploaded = count
        rows += _repeated(backend, work, repeats, log)
    return rows


def models(
    backend: LocalBackend,
    limit: int,
    repeats: int,
    log: Callable[[str], object],
    sizes: Sizes = DEFAULT,
) -> list[Measurement]:
    """Run rounds of two clients with models of up to ``limit`` MiB."""
    rows = []
    for mebibytes in _up_to(sizes.models_mib, limit):
        work = Workload(layouts.small(mebibytes * MIB // 4), MODEL_CLIENTS, f"models/{mebibytes}")
        work.upload_updates(backend.bucket())
        rows += _repeated(backend, work, repeats, log)
        # Deleting objects does not free their disk space, but removing the bucket does.
        backend.store.server.remove_bucket(backend.bucket_name)
        backend.store.server.create_bucket(backend.bucket_name)
    return rows


def _repeated(
    backend: LocalBackend, work: Workload, repeats: int, log: Callable[[str], object]
) -> Iterator[Measurement]:
    for repeat in range(repeats):
        load, cpu, started = os.getloadavg()[0], _cpu(), time.monotonic()
        outcome = GradsSharding(SHARDS).run(backend, work, MEMORY_MIB)
        seconds, cpu = time.monotonic() - started, _cpu() - cpu
        if outcome.oom:
            raise SystemExit(f"A function of {MEMORY_MIB} MiB ran out of memory: {work.name}")
        bucket = backend.bucket()
        bucket.delete([info.key for info in bucket.list("out/")])
        log(f"{work.name}: {seconds:.1f} s, {cpu:.1f} CPU s, load {load:.1f}")
        yield Measurement(
            work.clients,
            work.layout.size,
            repeat,
            seconds,
            cpu,
            max(call.peak_bytes for call in outcome.calls),
            total_peak_bytes(outcome.calls),
            len(outcome.calls),
            load,
        )


def _up_to(sizes: Sequence[int], limit: int) -> list[int]:
    chosen = [size for size in sizes if size <= limit]
    if not chosen:
        sys.exit(f"The limit {limit} is below the smallest size, {sizes[0]}.")
    return chosen


def _cpu() -> float:
    """Return the CPU time of all finished child processes, which excludes the running store."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime
