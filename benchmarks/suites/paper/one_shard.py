"""Time the paper's algorithm with one shard on the two small models, under emulated Lambda limits.

The run also repeats the cheapest published setting of the paper and of GradsSharding, so that its
times can be compared with each other even if the published ones come from another machine.
"""

from __future__ import annotations

import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from analysis import table_rows
from analysis.table_cells import CLIENTS, SAMPLE, Cell, RepeatedUpdates
from harness.arguments import parser_for
from harness.functions import Functions
from harness.machine import require_kernels
from harness.native import Native
from harness.results import TABLE_RESULTS, read_json
from suites.micro.recording import add_output_option, record, save
from suites.paper.measure import Bench
from suites.paper.store import add_minio_option, find_minio, running

if TYPE_CHECKING:
    from analysis.table_rows import ModelRows

_MODELS = ("resnet18", "resnet18x5")
_LARGER_MIB = 512
"""More memory buys more CPU, so it can be cheaper than the least."""


def cells_of(model: ModelRows) -> list[Cell]:
    """Return the cheapest published settings, and those with one shard."""
    cheapest = [row.cell for system in ("ours", "paper") if (row := model.cheapest(system))]
    sizes = sorted({model.tree_mib, max(model.tree_mib, _LARGER_MIB)})
    return [*cheapest, *(Cell("paper", 1, size) for size in sizes)]


def main() -> None:
    """Measure each cell once, and save the rounds."""
    parser = parser_for(__doc__)
    add_minio_option(parser)
    add_output_option(parser)
    options = parser.parse_args()
    program = find_minio(options.minio)
    require_kernels()
    published = table_rows.models(read_json(TABLE_RESULTS))
    results = {}
    with (
        Native() as native,
        Functions() as functions,
        tempfile.TemporaryDirectory(prefix="gradsharding-paper-") as folder,
        running(program, Path(folder)) as store,
    ):
        if functions.quota_folder is None:
            raise SystemExit("This benchmark needs permission to create CPU cgroups (cgroup v1).")
        for name in _MODELS:
            model = published[name]
            bench = Bench(store, native, functions, RepeatedUpdates(model.layout, CLIENTS))
            rounds = []
            for cell in cells_of(model):
                measured = bench.run(cell, SAMPLE)
                print(f"{name}, {cell}: {measured.seconds:.1f} s", flush=True)
                rounds.append({**cell._asdict(), "mode": SAMPLE, **asdict(measured)})
            results[name] = rounds
    run = record(results)
    # The path of MinIO is private to this machine.
    run["surroundings"]["command"] = "python -m benchmarks one_shard"
    save("one_shard", run, options.output, is_default=True)
