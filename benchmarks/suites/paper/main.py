"""Measure one model of the paper's table: 20 clients, under emulated Lambda limits.

Each round is saved under benchmarks/results/begun/, so repeating the command resumes a run. At the end,
the run replaces this model's results in benchmarks/results/table.json, and the pages are rendered.
The main table keeps the rows that the run left out, and names their release and processor.
The large models need up to 22 GiB of memory and 21 GB in the temporary directory, or 40 GB for the trees.
"""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from analysis.table_cells import (
    CLIENTS,
    MODELS,
    SYSTEMS,
    VARIANTS,
    RepeatedUpdates,
    cells,
    model_of,
    run_name,
)
from harness.arguments import parser_for, positive
from harness.functions import Functions
from harness.machine import environment, machine, require_kernels
from harness.native import Native
from harness.results import DIRECTORY, TABLE_RESULTS, read_json, write_json
from reporting.pages import write_pages
from suites.comparison.runner import limits
from suites.paper.measure import Bench
from suites.paper.store import running

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Sequence


def parse(arguments: Sequence[str] | None) -> Namespace:
    """Parse the command line."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("model", choices=MODELS)
    add("--minio", default="minio", metavar="PATH", help="the MinIO server (default: on PATH)")
    add(
        "--variant",
        choices=VARIANTS,
        help="instead of the main table: up to 128 functions, half the CPU share, or two functions",
    )
    add("--systems", nargs="+", choices=SYSTEMS, help="default: all that the model's table has")
    add("--repeats", type=positive, default=1, metavar="K", help="rounds per system (default: 1)")
    add(
        "--at-once",
        type=positive,
        default=2 * len(os.sched_getaffinity(0)),
        metavar="K",
        help="functions at a time, as far as memory allows (default: two per core)",
    )
    add(
        "--sample",
        type=positive,
        metavar="K",
        help="run only K of the paper's equal functions, and scale their cost (default: all)",
    )
    add(
        "--concurrent",
        action="store_true",
        help="check the composed times: run all functions of a level together",
    )
    add("--anew", action="store_true", help="discard the saved rounds of this model")
    add("--no-publish", action="store_true", help="leave table.json and the pages unchanged")
    options = parser.parse_args(arguments)
    if options.sample and options.concurrent:
        parser.error("--concurrent runs all functions, so leave out --sample.")
    systems = model_of(options.model, options.variant).systems
    options.systems = options.systems or systems
    for name in options.systems:
        if name not in systems:
            parser.error(f"{options.model} has no row {name}. Choose from: {', '.join(systems)}.")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure the missing rounds, and publish the model's results."""
    options = parse(arguments)
    program = shutil.which(options.minio)
    if program is None:
        raise SystemExit(f"Cannot run {options.minio}. Pass the MinIO server with --minio PATH.")
    require_kernels()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    name = run_name(options.model, options.variant)
    file = DIRECTORY / "begun" / f"table-{name}.json"
    work = RepeatedUpdates(MODELS[options.model].layout, CLIENTS)
    with (
        Native() as native,
        Functions() as functions,
        tempfile.TemporaryDirectory(prefix="gradsharding-paper-") as folder,
        running(program, Path(folder)) as store,
    ):
        if functions.quota_folder is None:
            raise SystemExit("This benchmark needs permission to create CPU cgroups (cgroup v1).")
        bench = Bench(store, native, functions, work)
        if options.anew or not file.exists():
            surroundings = {**environment(), "limits": limits(functions)}
            write_json(file, {"surroundings": surroundings, "plan": bench.plan()})
        run = measure_missing(bench, file, options)
    if not options.no_publish:
        published = read_json(TABLE_RESULTS)
        require_our_row(run, model_of(options.model, options.variant).systems)
        if not options.variant:  # A variant's rows are only compared within one run.
            run = with_earlier_rows(run, published.get(name, {}))
        write_json(TABLE_RESULTS, {**published, name: run})
        write_pages()
    return 0


def require_our_row(run: dict[str, Any], systems: Sequence[str]) -> None:
    """Refuse to replace the published results with a run that the pages cannot render."""
    ours = next(system for system in systems if system.startswith("ours"))
    if ours not in run.get("in_turns", {}):
        raise SystemExit(
            f"The rounds are saved but not published, because the table needs the row {ours}. "
            f"Add it with --systems {ours}, without --anew or --concurrent."
        )


def with_earlier_rows(run: dict[str, Any], earlier: dict[str, Any]) -> dict[str, Any]:
    """Add the rows that only an earlier run has measured, each with its own surroundings."""
    kept = {}
    for system, rounds in earlier.get("in_turns", {}).items():
        kept[system] = [{"surroundings": earlier["surroundings"], **result} for result in rounds]
    return {**run, "in_turns": kept | run.get("in_turns", {})}


def measure_missing(bench: Bench, file: Path, options: Namespace) -> dict[str, Any]:
    """Add the missing rounds to the run in ``file``, saving it after each. Returns the run."""
    run = read_json(file)
    if run["surroundings"]["machine"] != machine():
        raise SystemExit(f"{file} was started on another machine. Restart with --anew.")
    plan = run["plan"]
    model = model_of(options.model, options.variant)
    possible = cells(model, plan["shards"])
    saved = run.setdefault("concurrent" if options.concurrent else "in_turns", {})
    for name in options.systems:
        if name not in possible:
            print(f"{name}: not run, because its functions would lack memory")
            continue
        if len(saved.get(name, ())) >= options.repeats:
            continue  # Sizing the cell would upload its inputs.
        cell = bench.sized(possible[name])
        room = bench.room_for(cell)
        at_once = bench.width(cell) if options.concurrent else min(options.at_once, room)
        if not 0 < at_once <= room:
            print(f"{name}: not run, because this machine has too little memory")
            continue
        while len(saved.get(name, ())) < options.repeats:
            result = bench.run(cell, at_once, options.sample)
            saved.setdefault(name, []).append(result)
            write_json(file, run)
            print(
                f"{name}: {result['seconds']:.1f} s, ${1000 * result['usd']:.3f} per 1,000 rounds, "
                f"CPU {result['idle_share']:.0%} idle",
                flush=True,
            )
    return run
