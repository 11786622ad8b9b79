"""Compare GradsSharding with the baselines on the same updates, store, memory caps and machine.

    python -m benchmarks side_by_side            # about 20 minutes on two cores
    python -m benchmarks side_by_side --quick    # about 3 minutes; only prints the results
    python -m benchmarks side_by_side --page     # only render docs/benchmarks/

Each trial is saved under benchmarks/results/begun/, so repeating the command resumes an interrupted
run. A complete run replaces benchmarks/results/side_by_side.json and renders the pages.
"""

from __future__ import annotations

import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from harness import measured_store
from harness.arguments import parser_for
from harness.backend import interpreters
from harness.functions import Functions
from harness.machine import environment, require_kernels
from harness.native import Native
from harness.results import RESULTS, ResultFile, resume
from reporting.pages import render_comparison, write_pages
from suites.comparison.experiments import GARBAGE_BYTES, plan
from suites.comparison.runner import Bench, limits, measure

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from suites.comparison.experiments import Experiment


def main() -> int:
    """Measure, then render the pages."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--quick", action="store_true", help="use a small workload and only print the results"
    )
    parser.add_argument("--anew", action="store_true", help="discard an interrupted run")
    parser.add_argument("--page", action="store_true", help="render the pages without measuring")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not options.page:
        require_kernels()
        experiments = plan(options.quick, tuple(interpreters()))
        with tempfile.TemporaryDirectory(prefix="gradsharding-bench-") as name:
            folder = Path(name)
            target = folder / "quick.json" if options.quick else RESULTS
            if not complete(
                target, options.anew, lambda results: run(results, folder, experiments)
            ):
                return 130
            if options.quick:
                print(render_comparison(ResultFile(target)))
                return 0
    write_pages()
    return 0


def complete(target: Path, restart: bool, fill: Callable[[ResultFile], None]) -> bool:
    """Start or resume a run, and replace ``target`` when it ends. Returns False if interrupted."""
    results = resume(target, restart)
    if results.trials:
        sys.stderr.write(f"resuming after {len(results.trials)} trials in {results.file}\n")
    try:
        fill(results)
    except KeyboardInterrupt:
        sys.stderr.write("interrupted: repeat the command to resume\n")
        return False
    results.file.replace(target)
    return True


def run(results: ResultFile, folder: Path, experiments: Iterable[Experiment]) -> None:
    """Run the missing trials on a store in ``folder``."""
    with Native() as native, Functions() as functions, measured_store.running(folder) as store:
        results.set_environment({**environment(), "limits": limits(functions)})
        bench = Bench(store, native, functions, interpreters())
        bench.max_garbage = max(GARBAGE_BYTES, shutil.disk_usage(folder).free * 2 // 3)
        for experiment in experiments:
            measure(bench, results, experiment)
