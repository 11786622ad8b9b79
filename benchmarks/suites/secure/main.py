"""Compare secure aggregation with Flower's SecAgg+, and measure its memory and delay.

    python -m benchmarks secure_aggregation
    python -m benchmarks secure_aggregation --only flower --sites 10 --mib 4 --output run.json

The parts are `flower` (CPU and bytes of both systems, with no and 10% dropouts; needs `make flower`), `memory`
(the coordinator's and the reducers' peak with a large model) and `delay` (a round with and without the protocol).
With the default workload, each part replaces its own published figures.
"""

from __future__ import annotations

import json
import math
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness import measured, measured_store
from harness.arguments import parser_for, positive, writable_directory
from harness.backend import ROOT
from harness.machine import require_kernels
from reporting.pages import render
from suites.micro.recording import add_output_option, record, save_parts
from suites.secure.series import MEMORY_MIB, Series

from gradsharding.secure.roster import MAX_MEMBERS, MIN_MEMBERS, default_threshold

if TYPE_CHECKING:
    from collections.abc import Mapping

    from harness.measured_store import MeasuredStore

NAME = "secure_aggregation"
FLOWER = ROOT / ".venv-flower/bin/python"
MAX_ERROR = 1e-5
"""Above Flower's quantization step of 16 / 2^22, and far below the effect of one wrong site."""

_AMPLE_SECONDS = 600
"""The deadline of rounds without dropouts, which never reach it."""


@dataclass(frozen=True)
class Setting:
    """The workload. ``deadline`` is the seconds that a round waits for its dropouts."""

    sites: tuple[int, ...] = (10, 30)
    mib: int = 16
    deadline: int = 25
    large_mib: int = 1024
    rounds: int = 5


def checked(result: Mapping[str, Any], system: str) -> dict[str, Any]:
    """Return a round's figures. Exits if its model is not the survivors' mean."""
    if not result["error"] <= MAX_ERROR:
        raise SystemExit(f"The result of {system} is {result['error']} from the true mean.")
    return dict(result)


def flower_round(sites: int, dropouts: int, mib: int) -> dict[str, Any]:
    """Measure one round of Flower's workflow, with our default threshold."""
    job = {"sites": sites, "dropouts": dropouts, "threshold": default_threshold(sites), "mib": mib}
    command = [str(FLOWER), str(ROOT / "benchmarks/baselines/flower_secagg.py")]
    done = measured.run(command, json.dumps(job).encode(), {"FLWR_TELEMETRY_ENABLED": "0"})
    return checked(json.loads(done.stdout.splitlines()[-1]), "Flower")


def compare(store: MeasuredStore, folder: Path, setting: Setting) -> list[dict[str, Any]]:
    """Measure both systems, one at a time, for each number of sites and of dropouts."""
    rows = []
    for sites in setting.sites:
        counts = 0, math.ceil(sites / 10)
        with Series(store, folder, sites, setting.mib, setting.deadline) as series:
            series.round()  # pays for imports and for starting the reducers
            ours = [checked(series.round(dropouts), "GradsSharding") for dropouts in counts]
        # Flower's round uses one core, and takes minutes with 30 sites. Our sites share cores too.
        with ThreadPoolExecutor(len(counts)) as pool:
            theirs = list(pool.map(flower_round, repeat(sites), counts, repeat(setting.mib)))
        for dropouts, result, flower in zip(counts, ours, theirs, strict=True):
            case = {"sites": sites, "dropouts": dropouts, "threshold": default_threshold(sites)}
            rows.append({**case, "ours": result, "flower": flower})
            print(f"Measured {sites} sites with {dropouts} dropouts", file=sys.stderr)
    return rows


def memory(store: MeasuredStore, folder: Path, setting: Setting) -> dict[str, Any]:
    """Measure the server-side peaks of one round with a large model."""
    with Series(store, folder, MIN_MEMBERS, setting.large_mib, _AMPLE_SECONDS) as series:
        result = checked(series.round(), "GradsSharding")
        return {**result, "sites": MIN_MEMBERS, "cap_mib": MEMORY_MIB, "peaks": series.peak_bytes}


def delay(store: MeasuredStore, folder: Path, setting: Setting) -> dict[str, list[float]]:
    """Time rounds of a 1 MiB model with every site online, with and without the protocol."""
    seconds = {}
    for name, is_secure in ("plain", False), ("secure", True):
        with Series(store, folder, setting.sites[0], 1, _AMPLE_SECONDS, is_secure) as series:
            _, *rounds = (checked(series.round(), name) for _ in range(1 + setting.rounds))
        seconds[name] = [one["seconds"] for one in rounds]
    return seconds


PARTS = {"flower": compare, "memory": memory, "delay": delay}


def run(part: str, setting: Setting, parent: str | Path | None = None) -> dict[str, Any]:
    """Measure one part on a new store, and return the run in its stored format."""
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-", dir=parent) as folder,
        measured_store.running(Path(folder).resolve()) as store,
    ):
        results = PARTS[part](store, Path(folder).resolve(), setting)
    return record(results, part=part, **asdict(setting) | {"sites": list(setting.sites)})


def main() -> int:
    """Run the selected parts, and print their section of the results page."""
    parser, default = parser_for(__doc__), Setting()
    parser.add_argument("--only", choices=PARTS, action="append", help="a part to run")
    parser.add_argument(
        "--sites",
        type=positive,
        nargs="+",
        default=default.sites,
        help="numbers of sites; `delay` uses the first (default: 10 30)",
    )
    for name, meaning in (
        ("mib", "model size for `flower`"),
        ("deadline", "seconds that a round of `flower` waits for dropouts"),
        ("large_mib", "model size for `memory`"),
        ("rounds", "timed rounds for `delay`"),
    ):
        flag, value = "--" + name.replace("_", "-"), getattr(default, name)
        parser.add_argument(
            flag, type=positive, default=value, help=f"{meaning} (default: {value})"
        )
    parser.add_argument("--folder", type=writable_directory, help="keep temporary data there")
    add_output_option(parser)
    options = parser.parse_args()
    if not all(MIN_MEMBERS < sites <= MAX_MEMBERS for sites in options.sites):
        parser.error(f"--sites must be from 4, which allows a dropout, to 100, not {options.sites}")
    parts = [part for part in PARTS if part in (options.only or PARTS)]
    if "flower" in parts and not FLOWER.exists():
        parser.error(
            "Flower is not installed: run `make flower`, or select other parts with --only"
        )
    require_kernels()
    setting = Setting(
        tuple(options.sites), options.mib, options.deadline, options.large_mib, options.rounds
    )
    runs = []
    for part in parts:
        runs.append(run(part, setting, options.folder))
        save_parts(NAME, runs, options.output, setting == default)
    print(render(f"micro/{NAME}.md", micro={NAME: runs}))
    return 0
