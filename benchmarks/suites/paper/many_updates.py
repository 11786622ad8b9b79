"""Time rounds of many updates with and without slices, under emulated Lambda limits.

Only the largest shard is timed. Its slices run one at a time, and a round takes the slowest of them,
the join and the coordinator's time.
The emulation lacks S3's limit on requests per second.
The paper's algorithm runs near the slices' cost, and with as many functions. A server's time is the
least that its link allows.
"""

from __future__ import annotations

import tempfile
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.table_cells import (
    DEFAULT_LIMIT,
    DEFAULT_MIB,
    HEADLINE_ROUNDS,
    SAMPLE,
    Cell,
    RepeatedUpdates,
)
from analysis.table_rows import rows_of
from harness import layouts
from harness.arguments import parser_for
from harness.functions import MB_PER_PROCESSOR, Functions
from harness.machine import require_kernels
from harness.native import Native
from suites.micro.recording import add_output_option, record, save_parts
from suites.paper.measure import Bench
from suites.paper.store import add_minio_option, find_minio, running

if TYPE_CHECKING:
    from collections.abc import Callable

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
    """The functions and MiB with which the paper's algorithm comes closest to the slices' cost.

    A case that has them measures only these.
    """


CASES = {
    "resnet18-200": Case(layouts.resnet18(), 200),
    "resnet18-200-512": Case(layouts.resnet18(), 200, memory_mib=512),
    "resnet18-1000": Case(layouts.resnet18(), 1000),
    "resnet18-1000-rival": Case(
        layouts.resnet18(), 1000, near_our_cost=((8, 768), (9, 640), (10, 320))
    ),
    "4mb-200": Case(layouts.small(1_000_000), 200, limit=16),
    "4mb-200-1024": Case(layouts.small(1_000_000), 200, limit=16, memory_mib=1024),
}


def measure(bench: Bench, case: Case) -> dict[str, Any]:
    """Measure each kind of round. Costs are those of 1,000 rounds, with the sites' requests."""
    if case.near_our_cost:
        return _described(_rival(bench, case))
    ours = Cell("ours", case.limit, case.memory_mib)
    whole = _row(case, _rounds(ours, partial(bench.run, ours, SAMPLE)))
    sliced = _row(case, _rounds(ours, partial(bench.run_sliced, ours)))
    waiting = _row(case, _rounds(ours, partial(bench.run_sliced, ours, from_last_update=True)))
    wide = Cell("paper", sliced.functions, MB_PER_PROCESSOR)
    paper = _row(case, _rounds(wide, partial(bench.run, wide, SAMPLE)))
    server_seconds = case.updates * case.layout.size / SERVER_BYTES_PER_SECOND
    return {
        "whole": _described(whole),
        "sliced": _described(sliced),
        "paper": _described(paper),
        "seconds_from_last_update": waiting.seconds,
        "share_of_server": sliced.seconds / server_seconds,
    }


def _rival(bench: Bench, case: Case) -> Row:
    """Try the settings near our cost once each, and repeat the fastest."""
    cells = [Cell("paper", *setting) for setting in case.near_our_cost]
    tried = {cell: _rounds(cell, partial(bench.run, cell, SAMPLE), 1) for cell in cells}
    best = min(cells, key=lambda cell: _row(case, tried[cell]).seconds)
    repeats = _rounds(best, partial(bench.run, best, SAMPLE), HEADLINE_ROUNDS - 1)
    return _row(case, tried[best] + repeats)


def _rounds(
    cell: Cell, run: Callable[[], Measurement], count: int = HEADLINE_ROUNDS
) -> list[dict[str, Any]]:
    return [{**cell._asdict(), "mode": SAMPLE, **asdict(run())} for _ in range(count)]


def _row(case: Case, rounds: list[dict[str, Any]]) -> Row:
    (row,) = rows_of(case.layout, rounds, case.updates)
    cell = row.cell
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
        "times": row.times,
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
