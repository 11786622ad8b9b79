"""Measure the seconds from one global model to the next, as three sites that do no training see them.

    python -m benchmarks whole_round --minio minio --revision 7756355
    python -m benchmarks whole_round --only nvflare --case small
    python -m benchmarks whole_round --only ours --case large --mib 64 --revision HEAD
    python -m benchmarks whole_round --repeats 3
    python -m benchmarks whole_round --repeats 3 --only ours --case small --case large --revision HEAD
    python -m benchmarks whole_round --repeats 3 --simulate
    python -m benchmarks whole_round --compression

By default, all systems, and ours in F32 and Int8, run in the cases `small` (100 kB) and `large` (256 MiB).
NVFlare and Flower need `make nvflare flower`. Each measurement replaces its own published
figures, and the same command resumes an interrupted run. With --mib or --output, nothing is published or resumed.

--repeats starts the systems in turn, several times, and reports the range of their ratios. By default it compares ours
in F32 with NVFlare, in the cases `large` and `bare`. In `bare`, sites change only one tensor of the 256 MiB, and NVFlare
does not save the model. Such a run is never resumed. It has its own published table, which it replaces if it includes
all of those defaults. With --simulate, it compares `simulate` with NVFlare in the case `large`, for a table of its own.

--compression compares ours in every encoding with NVFlare, with and without its float16 quantizer, in the cases `large` and
`limited` (256 MiB at 100 Mbit/s per site).
The quantizer also needs `make torch`. With --revision, that runs Int4. These cells have their own published table too.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentTypeError
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

from analysis.whole_round import interleaved
from baselines.rounds.workload import Workload
from harness.arguments import parser_for, positive, writable_directory
from harness.machine import machine, require_kernels
from harness.results import DIRECTORY, MICRO_RESULTS, read_json, write_json
from reporting.formatting import span, spread
from reporting.pages import write_pages
from suites.micro.recording import add_output_option, record
from suites.rounds import frameworks
from suites.rounds.deployment import PROGRAMS, Deployment
from suites.rounds.measure import follow
from suites.rounds.ours import UNCOMPRESSED, Series
from suites.rounds.revisions import export, interpreter

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable, Mapping, Sequence

NAME = "whole_round"
INTERLEAVED_FILE = "interleaved_rounds.json"
SIMULATED_FILE = "simulated_rounds.json"
COMPRESSED_FILE = "compressed_rounds.json"
SMALL_BYTES, LARGE_MIB, MEGABITS = 100_000, 256, 100
SYSTEMS, ENCODINGS = ("ours", "nvflare", "flower"), (UNCOMPRESSED, "Int8", "Int4", "Int1")
STORES = ("embedded", "minio")
ROUNDS = {
    "small": {"ours": 10, "nvflare": 5, "flower": 5, "revision": 10},
    "large": {"ours": 3, "nvflare": 3, "flower": 1, "revision": 3},
    "limited": {"ours": 3, "nvflare": 1, "flower": 1},
    "bare": {"ours": 3, "nvflare": 3},
}
"""The timed rounds of each case and system. Slow ones get few, to keep a full run short."""


@dataclass(frozen=True)
class Cell:
    """One system in one case. The system ``revision`` is ours at ``--revision``."""

    case: str
    system: str
    encoding: str = UNCOMPRESSED
    store: str | None = None

    def __str__(self) -> str:
        return " ".join(filter(None, asdict(self).values()))


INTERLEAVED_CELLS = {
    Cell("large", "ours", store="embedded"),
    Cell("large", "nvflare"),
    Cell("bare", "ours", store="embedded"),
    Cell("bare", "nvflare"),
}
"""What a run with ``--repeats`` must measure to be published, so that no setting is left out."""

SIMULATED_CELLS = (Cell("large", "ours", store="folder"), Cell("large", "nvflare"))


def select(options: Namespace) -> list[Cell]:
    """Return the cells that the options ask for, with those of one case next to each other."""
    if options.simulate:
        return [cell for cell in SIMULATED_CELLS if cell.system in (options.only or SYSTEMS)]
    stores = options.store or (STORES if options.minio else STORES[:1])
    if options.repeats:
        systems = options.only or ("ours", "nvflare")
        cases = options.case or ("large", "bare")
        encodings = options.encoding or (UNCOMPRESSED,)
    elif options.compression:
        systems = options.only or ("ours", "nvflare")
        cases = options.case or ("large", "limited")
        encodings = options.encoding or ENCODINGS
    else:
        systems = options.only or SYSTEMS
        cases = options.case or ("small", "large")
        encodings = options.encoding or (UNCOMPRESSED, "Int8")
    if options.revision:
        systems = (*systems, "revision")
    cells = []
    for case, system in product(cases, systems):
        if system not in ROUNDS[case]:
            continue
        if system in frameworks.START:
            cells.append(Cell(case, system))
            if options.compression and system == "nvflare":
                cells.append(Cell(case, system, frameworks.QUANTIZER))
        elif options.compression and system == "revision":
            cells.append(Cell(case, system, "Int4", stores[0]))
        else:
            is_one_store = system == "revision"  # the store matters little to a site's CPU time
            variants = product(stores[:1] if is_one_store else stores, encodings)
            cells += [Cell(case, system, encoding, store) for store, encoding in variants]
    return list(dict.fromkeys(cells))


def settings(cell: Cell, options: Namespace) -> dict[str, Any]:
    """Return everything that defines a cell's measurement."""
    return asdict(cell) | {
        "bytes": SMALL_BYTES if cell.case == "small" else (options.mib or LARGE_MIB) << 20,
        "megabits": MEGABITS if cell.case == "limited" else None,
        "rounds": options.rounds or ROUNDS[cell.case][cell.system],
        "revision": options.revision if cell.system == "revision" else None,
    }


def measure(cell: Cell, options: Namespace, python: str) -> dict[str, Any]:
    """Start a new instance of a system, measure it, and return the run in its stored format."""
    work = settings(cell, options)
    with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder:
        workload = Workload.create(
            Path(folder).resolve(), work["bytes"], work["rounds"], is_bare=cell.case == "bare"
        )
        with Deployment(workload, work["megabits"] and work["megabits"] * 1e6 / 8) as deployment:
            series, version = None, {}
            if cell.system in frameworks.START:
                if cell.encoding == frameworks.QUANTIZER:
                    frameworks.start_nvflare(deployment, cell.encoding)
                else:
                    frameworks.START[cell.system](deployment)
                version = {"version": frameworks.version(cell.system)}
            elif cell.store == "folder":
                deployment.start(python, PROGRAMS / "our_trial.py")
            else:
                minio = options.minio if cell.store == "minio" else None
                series = Series(deployment, python, cell.encoding, minio)
            run = record(follow(deployment, series, work["bytes"], cell.encoding) | version, **work)
    if options.minio:  # Its location on this machine is of no use to readers.
        words = run["surroundings"]["command"].split(" ")
        run["surroundings"]["command"] = " ".join(
            word.replace(str(options.minio), options.minio.name) for word in words
        )
    return run


def describe(results: Mapping[str, Any]) -> str:
    """Return a cell's figures for the terminal, as medians per round."""
    lines = [f"  {spread(results['seconds'])} s per round, error {results['error']:.0e}"]
    for name in ("stages", "cpu_seconds", "site_cpu_seconds"):
        if name in results:
            figures = (f"{part} {median(values):.3f}" for part, values in results[name].items())
            lines.append(f"  {name.replace('_', ' ')}: {', '.join(figures)}")
    if "relayed_bytes" in results:
        up, down = results["relayed_bytes"]
        lines.append(f"  relayed per site: {up / 2**20:.1f} MiB up, {down / 2**20:.1f} MiB down")
    return "\n".join(lines)


def publish(runs: Sequence[Mapping[str, Any]], file: Path) -> None:
    """Replace the stored runs of the same cells. Exits if the file would then mix machines."""
    stored = read_json(file) if file.exists() else []
    fields = "case", "system", "encoding", "store"
    merged = {tuple(run["options"][name] for name in fields): run for run in (*stored, *runs)}
    machines = {run["surroundings"]["machine"] for run in merged.values()}
    if len(machines) > 1:
        raise SystemExit(
            f"{file} would mix machines ({'; '.join(sorted(machines))}), which makes its ratios "
            "meaningless. Measure its other cells too, or delete it, and run the command again."
        )
    write_json(file, list(merged.values()))


def revision_python(revision: str, directory: Path) -> str:
    """Return a Python that runs a Git revision, with native kernels that match its source."""
    source = export(revision, directory / "revision")
    python = interpreter(source, directory / "venv")
    probe = "from gradsharding_reducer import kernels; print(kernels.name())"
    if subprocess.check_output([python, "-c", probe], text=True).strip() == "numpy":
        subprocess.run([python, source / "reducer_image/kernels/build.py"], check=True)
    return python


def compare(runs: Sequence[Mapping[str, Any]]) -> str:
    """Return the ratios of our interleaved rounds to NVFlare's and the revision's, for the terminal."""
    lines = []
    for reference in ("nvflare", "revision"):
        for row in interleaved(runs, reference):
            if row["system"] == "ours" and row["ratios"]:
                ratios = f"{median(row['ratios']):.2f} ({span(row['ratios'])})"
                lines.append(f"{row['title']}, {row['variant']}: ours / {reference} = {ratios}")
    return "\n".join(lines)


def run_interleaved(
    cells: Sequence[Cell],
    options: Namespace,
    measure_cell: Callable[[Cell], dict[str, Any]],
    directory: Path = DIRECTORY,
) -> bool:
    """Measure the cells in turn, ``--repeats`` times. Returns whether the run was published."""
    name = SIMULATED_FILE if options.simulate else INTERLEAVED_FILE
    required = SIMULATED_CELLS if options.simulate else INTERLEAVED_CELLS
    file = options.output or directory / "begun" / name
    runs = []
    for repetition in range(1, options.repeats + 1):
        runs += [measure_cell(cell) for cell in cells]
        write_json(file, runs)
        print(f"After {repetition} of {options.repeats} repetitions:\n{compare(runs)}", flush=True)
    publishes = _may_publish(options) and set(cells).issuperset(required)
    if publishes:
        file = file.replace(directory / MICRO_RESULTS.name / name)
    print(f"Wrote {file}", file=sys.stderr)
    return publishes


def run_once(
    cells: Sequence[Cell], options: Namespace, measure_cell: Callable[[Cell], dict[str, Any]]
) -> bool:
    """Measure each cell that no interrupted run has. Returns whether the run was published."""
    publishes = _may_publish(options)
    begun = DIRECTORY / "begun" / (COMPRESSED_FILE if options.compression else f"{NAME}.json")
    earlier = read_json(begun) if publishes and begun.exists() and not options.anew else []
    earlier = [run for run in earlier if run["surroundings"]["machine"] == machine()]
    runs = []
    for cell in cells:
        run = next((r for r in earlier if r["options"] == settings(cell, options)), None)
        if run is None:
            run = measure_cell(cell)
            earlier.append(run)
        else:
            note = "from the interrupted run; --anew measures it again"
            print(f"{cell}:\n{describe(run['results'])}\n  ({note})", flush=True)
        runs.append(run)
        if publishes or options.output:
            write_json(options.output or begun, earlier)
    if publishes:
        publish(runs, MICRO_RESULTS / begun.name)
        write_json(begun, [run for run in earlier if run not in runs])
        print(f"Wrote {MICRO_RESULTS / begun.name}", file=sys.stderr)
    return publishes


def main() -> int:
    """Measure the selected cells, print the figures of each, and publish them."""
    options, cells = _parse()
    require_kernels()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the systems on termination.
    with tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder:
        old = options.revision and revision_python(options.revision, Path(folder).resolve())

        def measure_cell(cell: Cell) -> dict[str, Any]:
            print(f"{cell}:", flush=True)
            started = time.monotonic()
            run = measure(cell, options, old if cell.system == "revision" else sys.executable)
            note = f"measured in {time.monotonic() - started:.0f} s"
            print(f"{describe(run['results'])}\n  ({note})", flush=True)
            return run

        run_cells = run_interleaved if options.repeats else run_once
        is_published = run_cells(cells, options, measure_cell)
    if is_published:
        write_pages()
    return 0


def _may_publish(options: Namespace) -> bool:
    return options.output is None and options.mib is None


def _parse() -> tuple[Namespace, list[Cell]]:
    parser = parser_for(__doc__)
    add = parser.add_argument
    for flag, choices in ("--only", SYSTEMS), ("--case", ROUNDS), ("--encoding", ENCODINGS):
        add(flag, choices=choices, action="append", help="repeatable (for the defaults, see above)")
    add("--store", choices=STORES, action="append", help="repeatable (default: both with --minio)")
    add("--minio", type=_program, metavar="PROGRAM", help="the MinIO server to measure ours on too")
    add(
        "--revision",
        help="also measure ours at this Git revision, in the cases `small` and `large`",
    )
    add(
        "--repeats",
        type=positive,
        help="start the systems in turn this many times, and compare them",
    )
    add("--simulate", action="store_true", help="compare `simulate` with NVFlare's simulator")
    add("--compression", action="store_true", help="compare our encodings with NVFlare's")
    add("--mib", type=positive, help=f"model size of `large` and `limited` (default: {LARGE_MIB})")
    add("--rounds", type=positive, help="timed rounds (default: 1 to 10, by case and system)")
    add("--anew", action="store_true", help="discard an interrupted run")
    add("--folder", type=writable_directory, help="keep temporary data there")
    add_output_option(parser)
    options = parser.parse_args()
    if "minio" in (options.store or ()) and not options.minio:
        parser.error("--store minio needs --minio PROGRAM")
    if "bare" in (options.case or ()) and not options.repeats:
        parser.error("--case bare needs --repeats")
    if options.simulate and not options.repeats:
        parser.error("--simulate needs --repeats")
    if options.compression and options.repeats:
        parser.error("--compression cannot be combined with --repeats")
    cells = select(options)
    if not cells:
        parser.error("none of the systems of --only runs in the cases of --case")
    for system in {cell.system for cell in cells} & frameworks.START.keys():
        if not frameworks.program(system, "python").exists():
            parser.error(f"{system} is not installed: run `make {system}`, or use --only")
    needs_torch = any(cell.encoding == frameworks.QUANTIZER for cell in cells)
    if needs_torch and not frameworks.program("torch", "python").exists():
        parser.error("NVFlare's quantizer needs PyTorch: run `make torch`, or use --only ours")
    return options, cells


def _program(text: str) -> Path:
    if (found := shutil.which(text)) is None:
        raise ArgumentTypeError(f"expected an executable file, got {text}")
    return Path(found).absolute()
