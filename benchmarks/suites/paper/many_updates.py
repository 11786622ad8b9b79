"""Time rounds of many updates with and without slices, under emulated Lambda limits.

Only the largest shard is timed. Its slices run one at a time, and a round takes the slowest of them,
the join and the coordinator's time.
The emulation has neither S3's latency nor its limit on requests per second.
The paper's algorithm runs with as many functions as the slices, and a server's time is the least
that its link allows.
"""

from __future__ import annotations

import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.table_cells import DEFAULT_LIMIT, DEFAULT_MIB, SAMPLE, Cell, RepeatedUpdates
from harness import layouts
from harness.arguments import parser_for
from harness.functions import MB_PER_PROCESSOR, Functions
from harness.machine import require_kernels
from harness.native import Native
from suites.micro.recording import add_output_option, record, save
from suites.paper.measure import Bench
from suites.paper.store import add_minio_option, find_minio, running

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, function_usd

if TYPE_CHECKING:
    from suites.paper.measure import Measurement

SERVER_BYTES_PER_SECOND = 10e9 / 8


class Case(NamedTuple):
    """A workload, and the round's ``maxConcurrency`` and memory."""

    layout: layouts.Layout
    updates: int
    limit: int
    memory_mib: int = DEFAULT_MIB


CASES = {
    "resnet18-200": Case(layouts.resnet18(), 200, 128),
    "resnet18-200-512": Case(layouts.resnet18(), 200, 128, 512),
    "resnet18-1000": Case(layouts.resnet18(), 1000, 128),
    "resnet18-1000-512": Case(layouts.resnet18(), 1000, 128, 512),
    "4mb-200": Case(layouts.small(1_000_000), 200, DEFAULT_LIMIT),
    "4mb-200-1024": Case(layouts.small(1_000_000), 200, DEFAULT_LIMIT, 1024),
}


def measure(bench: Bench, case: Case) -> dict[str, Any]:
    """Measure one round of each kind. Costs are those of the aggregation, without the sites."""
    ours = Cell("ours", case.limit, case.memory_mib)
    whole = bench.run(ours, SAMPLE)
    sliced = bench.run_sliced(ours)
    paper = Cell("paper", sliced.functions, MB_PER_PROCESSOR)
    server_seconds = case.updates * case.layout.size / SERVER_BYTES_PER_SECOND
    return {
        "whole": _row(ours, whole),
        "sliced": _row(ours, sliced),
        "paper": _row(paper, bench.run(paper, SAMPLE)),
        "share_of_whole": sliced.seconds / whole.seconds,
        "share_of_server": sliced.seconds / server_seconds,
    }


def _row(cell: Cell, measured: Measurement) -> dict[str, Any]:
    usd = function_usd(measured.billed_seconds * cell.memory_mib / 1024, measured.invocations)
    usd += measured.gets * PRICES.get + measured.puts * PRICES.put
    return {**asdict(measured), "memory_mib": cell.memory_mib, "usd": usd}


def main() -> None:
    """Measure the chosen cases, and save the rounds."""
    parser = parser_for(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES], help="default: all")
    add_minio_option(parser)
    add_output_option(parser)
    options = parser.parse_args()
    program = find_minio(options.minio)
    require_kernels()
    results = {}
    with (
        Native() as native,
        Functions() as functions,
        tempfile.TemporaryDirectory(prefix="gradsharding-paper-") as folder,
        running(program, Path(folder)) as store,
    ):
        if functions.quota_folder is None:
            raise SystemExit("This benchmark needs permission to create CPU cgroups (cgroup v1).")
        for name in options.cases:
            case = CASES[name]
            bench = Bench(store, native, functions, RepeatedUpdates(case.layout, case.updates))
            results[name] = found = measure(bench, case)
            for kind in ("whole", "sliced", "paper"):
                row = found[kind]
                figures = f"{row['seconds']:.1f} s, ${row['usd']:.5f}"
                print(f"{name}, {kind}, {row['functions']} functions: {figures}")
            print(
                f"{name}: slices take {found['share_of_whole']:.2f} of the time of whole shards, "
                f"and {found['share_of_server']:.2f} of a server's at 10 Gbit/s",
                flush=True,
            )
    run = record(results, cases=options.cases)
    # The path of MinIO is private to this machine.
    run["surroundings"]["command"] = "python -m benchmarks many_updates"
    save("many_updates", run, options.output, is_default=options.cases == [*CASES])
