"""A median of many updates beside Flower's: time, and memory of all processes together.

    python benchmarks/median.py                       # 20 updates of 512 MiB: 11 GB of disk, minutes
    python benchmarks/median.py --mib 64 --clients 8

Ours is a whole round with four functions, each under a cap that the kernel enforces. Flower's
``FedMedian`` runs in a process of its own under a cap, too: the machine must live on if Flower needs
more than it has. Both read the same updates from the same store, and both results are held against
numpy's median. Prints the table of ``docs/performance.md``.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import layouts
import measured_store
import numpy as np
from arguments import positive, writable_folder
from experiments import SHARDS
from functions import Functions
from ours import Ours
from report import surroundings
from scene import Scene, most_at_once
from side_by_side import BUCKET, interpreters
from systems import Server
from updates import Workload, download

if TYPE_CHECKING:
    from collections.abc import Iterable

    from numpy.typing import NDArray

MIB = 1 << 20
MEMORY_MIB = 256
FLOWER = "flower_median"


def model(mebibytes: int) -> layouts.Layout:
    """A model of so many MiB in layers of 16."""
    return layouts.Layout(
        f"{mebibytes} MiB", tuple((f"layer{n}", (2048, 2048)) for n in range(mebibytes // 16))
    )


def error(work: Workload, found: Iterable[NDArray[np.float32]]) -> float:
    """The largest difference of any element from numpy's median. The result comes in pieces."""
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
    """Measure both, ours first."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", type=positive, default=20, help="default: 20")
    parser.add_argument("--mib", type=positive, default=512, help="of the model; default: 512")
    parser.add_argument(
        "--flower-mib", type=positive, metavar="MIB", help="cap; default: 3/4 of memory"
    )
    parser.add_argument(
        "--folder", type=writable_folder, metavar="DIR", help="where the store keeps its data"
    )
    options = parser.parse_args()
    if "flower" not in interpreters():
        raise SystemExit("There is no Flower here: make bench, or make flower, sets it up.")
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // MIB
    work = Workload(model(options.mib), options.clients)
    systems: tuple[tuple[str, Any, int], ...] = (
        (f"ours, {SHARDS} functions", Ours(SHARDS, "FedMedian"), MEMORY_MIB),
        ("Flower 1.42", Server(FLOWER), options.flower_mib or memory * 3 // 4),
    )
    about = surroundings()
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder,
        Functions() as functions,
        measured_store.running(Path(folder)) as store,
    ):
        bucket = store.server.create_bucket(BUCKET)
        work.upload_updates(bucket)
        doors = measured_store.Doors([store.server.endpoint], shared=True)
        pythons = {FLOWER: interpreters()["flower"]}
        scene = Scene(store, BUCKET, doors, functions, False, pythons)
        for name, system, memory_mib in systems:
            load, begun = os.getloadavg()[0], time.monotonic()
            ran = system.run(scene, work, memory_mib)
            seconds = time.monotonic() - begun - ran.uncounted_seconds
            differs = "" if ran.oom else f"{error(work, download(bucket, ran.outputs)):.1e}"
            end = "killed for its memory" if ran.oom else f"{seconds:.1f}"
            held = "" if ran.oom else f"{most_at_once(ran.calls) / 1e6:,.0f}"
            rows.append(f"| {name} | {memory_mib:,} | {end} | {held} | {differs} | {load:.1f} |")
            sys.stderr.write(rows[-1] + "\n")
    print("\n".join(f"* {key}: {value}" for key, value in about.items()))
    print(f"\n{options.clients} updates of {options.mib} MiB\n")
    print("| | cap, MiB | seconds | MB of all processes | largest error | load before |")
    print("|---|---|---|---|---|---|")
    print("\n".join(rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
