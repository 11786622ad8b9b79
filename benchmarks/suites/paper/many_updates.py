"""Time rounds of many updates with and without slices, under emulated Lambda limits.

Only the largest shard is timed. Its slices run one at a time, and a round takes the slowest of them,
the join and the coordinator's time.
The emulation has neither S3's latency nor its limit on requests per second.
The paper's algorithm runs near the slices' cost, and with as many functions. A server's time is the
least that its link allows.
"""

from __future__ import annotations

import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.table_cells import DEFAULT_LIMIT, DEFAULT_MIB, SAMPLE, Cell, RepeatedUpdates
from analysis.table_rows import at_equal_cost, rows_of
from harness import layouts
from harness.arguments import parser_for
from harness.functions import MB_PER_PROCESSOR, Functions
from harness.machine import require_kernels
from harness.native import Native
from suites.micro.recording import add_output_option, record, save_parts
from suites.paper.measure import Bench
from suites.paper.store import add_minio_option, find_minio, running

from gradsharding_reducer import __version__

if TYPE_CHECKING:
    from analysis.table_rows import Row
    from suites.paper.measure import Measurement

SERVER_BYTES_PER_SECOND = 10e9 / 8


class Case(NamedTuple):
    """A workload, and the round's ``maxConcurrency`` and memory."""

    layout: layouts.Layout
    updates: int
    limit: int = DEFAULT_LIMIT
    memory_mib: int = DEFAULT_MIB
    near_our_cost: tuple[tuple[int, int], ...] = ()
    """The functions and MiB with which the paper's algorithm comes closest to the slices' cost."""


CASES = {
    "resnet18-200": Case(layouts.resnet18(), 200),
    "resnet18-200-512": Case(layouts.resnet18(), 200, memory_mib=512),
    "resnet18-1000": Case(layouts.resnet18(), 1000, near_our_cost=((9, 1024), (10, 448))),
    "4mb-200": Case(layouts.small(1_000_000), 200, limit=16),
    "4mb-200-1024": Case(layouts.small(1_000_000), 200, limit=16, memory_mib=1024),
}


def measure(bench: Bench, case: Case) -> dict[str, Any]:
    """Measure one round of each kind. Costs are those of 1,000 rounds, with the sites' requests."""
    ours = Cell("ours", case.limit, case.memory_mib)
    whole = _row(case, ours, bench.run(ours, SAMPLE))
    sliced = _row(case, ours, bench.run_sliced(ours))
    server_seconds = case.updates * case.layout.size / SERVER_BYTES_PER_SECOND
    found = {
        "whole": _described(whole),
        "sliced": _described(sliced),
        "share_of_whole": sliced.seconds / whole.seconds,
        "share_of_server": sliced.seconds / server_seconds,
    }
    if case.near_our_cost:
        found["seconds_from_last_update"] = bench.run_sliced(ours, from_last_update=True).seconds
    settings = (*case.near_our_cost, (sliced.functions, MB_PER_PROCESSOR))
    cells = [Cell("paper", *setting) for setting in settings]
    rows = [_row(case, cell, bench.run(cell, SAMPLE)) for cell in cells]
    found["paper"] = [_described(row) for row in rows]
    if case.near_our_cost:
        found["rival"] = _described(at_equal_cost(rows, sliced))
    return found


def _row(case: Case, cell: Cell, measured: Measurement) -> Row:
    saved = {**cell._asdict(), "mode": SAMPLE, **asdict(measured)}
    (row,) = rows_of(case.layout, [saved], __version__, case.updates)
    print(
        f"{case.updates} updates, {cell.system}, {row.functions} functions of {cell.memory_mib} MiB: "
        f"{row.seconds:.1f} s, ${row.total_usd:.2f}",
        flush=True,
    )
    return row


def _described(row: Row) -> dict[str, Any]:
    return {
        "functions": row.functions,
        "memory_mib": row.cell.memory_mib,
        "seconds": row.seconds,
        "function_seconds": row.function_seconds,
        "usd": row.total_usd,
        "sites_usd": row.clients_usd,
    }


def main() -> None:
    """Measure the chosen cases, and save the rounds."""
    parser = parser_for(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES], help="default: all")
    add_minio_option(parser)
    add_output_option(parser)
    options = parser.parse_args()
    program = find_minio(options.minio)
    require_kernels()
    runs = []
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
            run = record(measure(bench, case), part=name)
            # The path of MinIO is private to this machine.
            run["surroundings"]["command"] = "python -m benchmarks many_updates"
            runs.append(run)
            save_parts("many_updates", runs, options.output, is_default=True)
