"""Compare the time and total memory of FedMedian with Flower's implementation.

    python benchmarks/median.py    # 20 updates of 512 MiB; minutes and 11 GB of disk
    python benchmarks/median.py --mib 64 --clients 8

GradsSharding runs a whole round on four capped functions. Flower's process is also capped, to protect the machine.
Both read the same updates from the same store, and both results are checked against NumPy's median.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from baselines.catalog import SHARDS
from baselines.ours import GradsSharding
from baselines.systems import Server
from harness import layouts
from harness.arguments import parser_for, positive, writable_directory
from harness.backend import interpreters, local_backend, total_peak_bytes
from harness.machine import environment
from harness.updates import Workload, download

from suites.micro.recording import add_output_option, record, save

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

MIB = 1 << 20
MEMORY_MIB = 256
FLOWER = "flower_median"


def error(work: Workload, found: Iterable[NDArray[np.float32]]) -> float:
    """Return the largest difference from NumPy's median. ``found`` holds consecutive chunks."""
    clients, largest, at = [c % work.distinct for c in range(work.clients)], 0.0, 0
    for piece in found:
        of_models = [work.values(n, at, at + piece.size) for n in range(work.distinct)]
        exact = np.median(np.stack([of_models[n] for n in clients]).astype(np.float64), axis=0)
        largest = max(largest, float(np.abs(piece - exact).max()))
        at += piece.size
    if at != work.layout.elements:
        raise SystemExit(f"a result has {at} elements, not {work.layout.elements}")
    return largest


def main() -> int:
    """Measure both systems and print a table."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--clients", type=positive, default=20, help="number of updates (default: 20)"
    )
    parser.add_argument(
        "--mib", type=positive, default=512, help="model size in MiB (default: 512)"
    )
    parser.add_argument(
        "--flower-mib",
        type=positive,
        metavar="MIB",
        help="Flower's memory cap (default: 3/4 of RAM)",
    )
    parser.add_argument(
        "--folder", type=writable_directory, metavar="DIR", help="data directory of the store"
    )
    add_output_option(parser)
    options = parser.parse_args()
    if "flower" not in interpreters():
        raise SystemExit("Flower is not installed. Run `make flower` first.")
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // MIB
    work = Workload(layouts.uniform(options.mib), options.clients)
    systems: tuple[tuple[str, Any, int], ...] = (
        (f"GradsSharding, {SHARDS} functions", GradsSharding(SHARDS, "FedMedian"), MEMORY_MIB),
        ("Flower 1.42", Server(FLOWER), options.flower_mib or memory * 3 // 4),
    )
    about = environment()
    rows, results = [], []
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder,
        local_backend(Path(folder)) as backend,
    ):
        bucket = backend.bucket()
        work.upload_updates(bucket)
        for name, system, memory_mib in systems:
            load, started = os.getloadavg()[0], time.monotonic()
            outcome = system.run(backend, work, memory_mib)
            seconds = time.monotonic() - started - outcome.uncounted_seconds
            result = {"system": name, "cap_mib": memory_mib, "oom": outcome.oom, "load": load}
            cells = "out of memory |  | "
            if not outcome.oom:
                differs = error(work, download(bucket, outcome.outputs))
                held = total_peak_bytes(outcome.calls) / 1e6
                result |= {"seconds": seconds, "total_mb": held, "error": differs}
                cells = f"{seconds:.1f} | {held:,.0f} | {differs:.1e}"
            results.append(result)
            rows.append(f"| {name} | {memory_mib:,} | {cells} | {load:.1f} |")
            sys.stderr.write(rows[-1] + "\n")
    print("\n".join(f"* {key}: {value}" for key, value in about.items()))
    print(f"\n{options.clients} updates of {options.mib} MiB\n")
    print("| | cap, MiB | seconds | total MB | largest error | load before |")
    print("|---|---|---|---|---|---|")
    print("\n".join(rows))
    save("median", record(results, clients=options.clients, mib=options.mib), options.output)
    return 0
