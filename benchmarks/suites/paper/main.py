"""Compare one model's rounds with the paper's algorithm and the trees, under emulated Lambda limits.

Each round is saved under benchmarks/results/begun/, so a further command resumes or extends the run.
With --publish, the run replaces this model's results in benchmarks/results/table.json, or with
--equal-cost in equal_cost.json.
The large models need up to 16 GiB of memory and 21 GB in the temporary directory.
"""

from __future__ import annotations

import signal
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from analysis.table_cells import (
    CLIENTS,
    MAX_MIB,
    MIN_MIB,
    MODELS,
    MODES,
    NEAR_OUR_COST,
    SAMPLE,
    SYSTEMS,
    RepeatedUpdates,
)
from harness.arguments import parser_for, positive
from harness.functions import Functions
from harness.machine import environment, require_kernels
from harness.native import Native
from harness.results import DIRECTORY, EQUAL_COST_RESULTS, TABLE_RESULTS, read_json, write_json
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
    add("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="default: all")
    add("--functions", **numbers, metavar="M", help="most functions of a sharded system")
    add("--memory", **numbers, metavar="MIB", help="default: the least and the recommended")
    add("--repeats", type=positive, default=1, metavar="K", help="rounds per cell (default: 1)")
    add(
        "--mode",
        choices=MODES,
        default=SAMPLE,
        help="run the largest function of each level (default), all in turns, or all together",
    )
    add("--equal-cost", action="store_true", help="compare only our default, at its own cost")
    add("--anew", action="store_true", help="discard the saved rounds of this model")
    add("--publish", action="store_true", help="update the results and the pages")
    options = parser.parse_args(arguments)
    if options.equal_cost and (options.model not in NEAR_OUR_COST or options.mode != SAMPLE):
        parser.error(f"--equal-cost takes no --mode, and one of {', '.join(NEAR_OUR_COST)}.")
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
    kind = "equal-cost" if options.equal_cost else "paper"
    file = DIRECTORY / "begun" / f"{kind}-{options.model}.json"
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
        sweep = Sweep(bench, model, file, options.mode, options.repeats)
        if options.equal_cost:
            sweep.measure_at_equal_cost(NEAR_OUR_COST[options.model])
        else:
            for system in options.systems:
                sweep.measure(system, options.functions, options.memory)
    if options.publish:
        publish(options.model, file, EQUAL_COST_RESULTS if options.equal_cost else TABLE_RESULTS)
    return 0


def begin(file: Path, surroundings: Mapping[str, str], *, anew: bool) -> None:
    """Start a run, or check that the saved one can be compared with new rounds."""
    if anew or not file.exists():
        write_json(file, {"surroundings": surroundings, "rounds": []})
    saved = read_json(file)["surroundings"]
    for key in ("machine", "release"):
        if saved[key] != surroundings[key]:
            raise SystemExit(f"{file} has rounds of another {key}. Restart with --anew.")


def publish(model: str, file: Path, results: Path) -> None:
    """Replace a model's published run, unless the pages would lose one of its systems."""
    run = read_json(file)
    published = read_json(results)
    earlier = published.get(model, {}).get("rounds", ())
    needed = {"ours", "paper", *(saved["system"] for saved in earlier)}
    sampled = {saved["system"] for saved in run["rounds"] if saved["mode"] == SAMPLE}
    if missing := sorted(needed - sampled):
        raise SystemExit(
            "The rounds are saved but not published, because the pages need more systems. "
            f"Add them with --systems {' '.join(missing)}, without --anew or --mode."
        )
    write_json(results, {**published, model: run})
    write_pages()
