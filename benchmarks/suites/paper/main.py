"""Compare one model's rounds with the paper's algorithm and the trees, under emulated Lambda limits.

Each round is saved under benchmarks/results/begun/, so a further command resumes or extends the run.
With --publish, the run replaces this model's results in benchmarks/results/table.json.
The large models need up to 16 GiB of memory and 21 GB in the temporary directory.
"""

from __future__ import annotations

import signal
import tempfile
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

from analysis.table_cells import (
    CLIENTS,
    MAX_MIB,
    MIN_MIB,
    MODELS,
    MODES,
    SAMPLE,
    SYSTEMS,
    TREES,
    Cell,
    RepeatedUpdates,
)
from harness.arguments import parser_for, positive
from harness.functions import Functions
from harness.machine import environment, require_kernels
from harness.native import Native
from harness.results import DIRECTORY, TABLE_RESULTS, read_json, write_json
from reporting.pages import write_pages
from suites.comparison.runner import limits
from suites.paper.measure import Bench
from suites.paper.store import add_minio_option, find_minio, running
from suites.paper.sweep import Sweep

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Mapping, Sequence


def parse(arguments: Sequence[str] | None) -> Namespace:
    """Parse the command line."""
    parser = parser_for(__doc__)
    add = parser.add_argument
    numbers = {"nargs": "+", "type": positive, "default": ()}
    add("model", choices=MODELS)
    add_minio_option(parser)
    add("--system", choices=SYSTEMS, help="measure this system instead of the published cells")
    add("--functions", **numbers, metavar="M", help="its most functions (default: 1)")
    add("--memory", **numbers, metavar="MIB", help="its memory sizes")
    add("--repeats", type=positive, default=1, metavar="K", help="its rounds per cell (default: 1)")
    add(
        "--mode",
        choices=MODES,
        default=SAMPLE,
        help="run the largest function of each level (default), all in turns, or all together",
    )
    add("--anew", action="store_true", help="discard the saved rounds of this model")
    add("--publish", action="store_true", help="update the results and the pages")
    options = parser.parse_args(arguments)
    has_setting = options.functions or options.memory or options.mode != SAMPLE
    if options.system is None and (has_setting or options.repeats > 1):
        parser.error("--functions, --memory, --repeats and --mode need --system.")
    if options.system is not None and (options.publish or not options.memory):
        parser.error("--system needs --memory. To publish its cells, run again without it.")
    if options.system in TREES and options.functions:
        parser.error("A tree chooses its own number of functions: remove --functions.")
    for size in options.memory:
        if not MIN_MIB <= size <= MAX_MIB:
            parser.error(f"--memory is {size}, but Lambda offers {MIN_MIB} to {MAX_MIB} MiB.")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure the missing rounds."""
    options = parse(arguments)
    program = find_minio(options.minio)
    require_kernels()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    file = DIRECTORY / "begun" / f"paper-{options.model}.json"
    model = MODELS[options.model]
    with (
        Native() as native,
        Functions() as functions,
        tempfile.TemporaryDirectory(prefix="gradsharding-paper-") as folder,
        running(program, Path(folder)) as store,
    ):
        if functions.quota_folder is None:
            raise SystemExit("This benchmark needs permission to create CPU cgroups (cgroup v1).")
        surroundings = {**environment(), "limits": limits(functions)}
        del surroundings["command"]  # A run can take several, and each round names its setting.
        begin(file, surroundings, anew=options.anew)
        bench = Bench(store, native, functions, RepeatedUpdates(model.layout, CLIENTS))
        sweep = Sweep(bench, model, file)
        if options.system is None:
            sweep.measure_published()
        for limit, memory_mib in product(options.functions or [1], options.memory):
            sweep.measure(Cell(options.system, limit, memory_mib), options.mode, options.repeats)
    if options.publish:
        write_json(TABLE_RESULTS, {**read_json(TABLE_RESULTS), options.model: read_json(file)})
        write_pages()
    return 0


def begin(file: Path, surroundings: Mapping[str, str], *, anew: bool) -> None:
    """Start a run, or check that the saved one can be compared with new rounds."""
    if anew or not file.exists():
        write_json(file, {"surroundings": surroundings, "rounds": []})
    saved = read_json(file)["surroundings"]
    for key in ("machine", "release", "limits"):
        if saved[key] != surroundings[key]:
            raise SystemExit(f"{file} has a different value of {key!r}. Restart with --anew.")
