"""Run the comparison on the paper's workloads. This takes hours, so it is split into resumable parts.

    python -m benchmarks paper --plan    # estimate the remaining time, disk and memory
    python -m benchmarks paper           # estimate, then measure everything
    python -m benchmarks paper --only crossover-85 --only vgg16-speed --systems "ours M=4"

Each trial is saved under benchmarks/results/begun/, so repeating the command resumes an interrupted run.
At the end, the tables measured on this machine replace those in benchmarks/results/paper.json, and
docs/benchmarks/ is rendered. --page does only this last step.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from baselines.catalog import form_of
from harness import measured_store
from harness.arguments import parser_for, positive, writable_directory
from harness.backend import interpreters
from harness.functions import Functions
from harness.machine import environment, require_kernels
from harness.native import Native
from harness.results import PAPER_RESULTS, RESULTS, ResultFile, publish, read_runs, resume
from reporting.pages import write_pages

from suites.comparison.experiments import GARBAGE_BYTES
from suites.comparison.runner import Bench, limits, measure
from suites.paper.estimate import (
    Rates,
    disk_shortage,
    estimate,
    format_table,
    free_memory,
    total,
    within_memory,
)
from suites.paper.matrix import parts

if TYPE_CHECKING:
    from collections.abc import Sequence

    from suites.paper.matrix import Part


def select(
    matrix: Sequence[Part], only: Sequence[str], systems: Sequence[str], repeats: int
) -> list[Part]:
    """Return the named parts and systems, or all if none are named. Exits on an unknown name."""
    names = [part.name for part in matrix]
    known = {s.name for part in matrix for e in part.experiments for s in e.systems}
    for name in only:
        if name not in names:
            raise SystemExit(f"Unknown part {name!r}. Choose from: {', '.join(names)}.")
    for name in systems:
        if name not in known:
            raise SystemExit(f"Unknown system {name!r}. Choose from: {', '.join(sorted(known))}.")
    found = []
    for part in matrix:
        if only and part.name not in only:
            continue
        experiments = [
            replace(
                e,
                systems=tuple(s for s in e.systems if not systems or s.name in systems),
                repeats=min(e.repeats, repeats),
            )
            for e in part.experiments
        ]
        found.append(replace(part, experiments=tuple(e for e in experiments if e.systems)))
    return [part for part in found if part.experiments]


def main() -> int:
    """Estimate, measure and render the pages."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    add("--plan", action="store_true", help="only estimate the remaining trials")
    add(
        "--only",
        action="append",
        default=[],
        metavar="PART",
        help="part to run; repeatable (default: all)",
    )
    add(
        "--systems",
        action="append",
        default=[],
        metavar="NAME",
        help="system to run; repeatable (default: all)",
    )
    add("--repeats", type=positive, default=3, metavar="K", help="maximum repetitions (default: 3)")
    add(
        "--folder",
        type=writable_directory,
        metavar="DIR",
        help="data directory of the store (default: a temporary one)",
    )
    add("--garbage", type=float, default=GARBAGE_BYTES / 1e9, metavar="GB",
        help="disk that deleted outputs may occupy before the bucket is recreated (default: 10)")  # fmt: skip
    add("--anew", action="store_true", help="discard this machine's unfinished run")
    add(
        "--page",
        action="store_true",
        help="publish the saved trials and render the pages without measuring",
    )
    options = parser.parse_args()
    pythons = interpreters()
    selected = select(parts(tuple(pythons)), options.only, options.systems, options.repeats)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = resume(PAPER_RESULTS, options.anew)
    if not options.page:
        selected = check_resources(selected, results, options)
        if options.plan:
            return 0
        require_kernels()
        with tempfile.TemporaryDirectory(
            prefix="gradsharding-paper-", dir=options.folder
        ) as folder:
            try:
                run(results, Path(folder), selected, pythons, round(options.garbage * 1e9))
            except KeyboardInterrupt:
                sys.stderr.write("interrupted: repeat the command to resume\n")
                return 130
    if results.trials:
        for table, missing in publish(results, PAPER_RESULTS).items():
            print(
                f"{': '.join(table)}: keeping the stored table; still missing: {', '.join(sorted(missing))}"
            )
    write_pages()
    return 0


def check_resources(
    selected: Sequence[Part], results: ResultFile, options: argparse.Namespace
) -> list[Part]:
    """Print the estimate and return what fits in memory. Exits if the disk is too small."""
    runs = [ResultFile(RESULTS), *read_runs(PAPER_RESULTS), results]
    rates = Rates(trial for run in runs for trial in run.trials)
    possible, free = [], free_memory()
    for part in selected:
        fitting, skipped = within_memory(part, free)
        possible.append(fitting)
        for system, needed in skipped.items():
            print(
                f"{part.name}: skipping {system}, which needs {needed / 1e9:.0f} GB of memory ({free / 1e9:.0f} GB free)"
            )
    garbage = round(options.garbage * 1e9)
    estimates = {part.name: estimate(part, results, rates, garbage) for part in possible}
    print(format_table(estimates), flush=True)
    folder = Path(options.folder or tempfile.gettempdir())
    if shortage := disk_shortage(total(estimates.values()).disk, folder):
        if not options.plan:
            raise SystemExit(shortage)
        print(shortage)
    return possible


def run(
    results: ResultFile,
    folder: Path,
    selected: Sequence[Part],
    pythons: dict[str, str],
    garbage: int,
) -> None:
    """Run the missing trials of the selected parts."""
    with Native() as native, Functions() as functions, measured_store.running(folder) as store:
        results.set_environment(
            {**environment(), "command": "make bench-paper", "limits": limits(functions)}
        )
        bench = Bench(store, native, functions, pythons)
        bench.max_garbage = garbage
        for part in selected:
            bench.make_room({form_of(s) for e in part.experiments for s in e.systems})
            for experiment in part.experiments:
                measure(bench, results, experiment)
