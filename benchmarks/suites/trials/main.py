"""Compare a trial of 10 of 100 sites with a plain PyTorch loop, on Fashion-MNIST.

    python -m benchmarks trials               # time and memory; needs idle cores
    python -m benchmarks trials --accuracy    # 100 rounds of each split, also with compression

The trial is examples/fashion_mnist/sampled.py. Requires `make torch`.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from harness.backend import ROOT
from suites.micro import recording
from suites.pytorch import torch_command
from suites.trials.memory import running_pids, tree_bytes

if TYPE_CHECKING:
    from collections.abc import Sequence

EXAMPLE = ROOT / "examples" / "fashion_mnist"
SPEED_ROUNDS = 18
WARM_UP_ROUNDS = 3
ACCURACY_ROUNDS = 100
MEMORY_INTERVAL_SECONDS = 3
"""Each reading walks the page tables, on the cores that are being timed."""
SYSTEMS = {
    # One thread, like a trial's workers, because the thread count changes the order of additions.
    "loop": {"loop_threads": 1},
    "trial": {},
    "Int8": {"compression": "Int8"},
    "Int4": {"compression": "Int4"},
}
PARTS = [f"{split}/{system}" for system in SYSTEMS for split in ("iid", "two-class")]


@dataclass(frozen=True)
class Case:
    """One run: of the plain loop if it has ``loop_threads``, and otherwise of a trial."""

    rounds: int
    data: str | None
    split: str = "iid"
    sites: int = 100
    compression: str | None = None
    loop_threads: int | None = None


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, and publish the result of a default workload."""
    parser = parser_for(__doc__)
    parser.add_argument("--accuracy", action="store_true", help="measure accuracy instead of time")
    parser.add_argument("--only", action="append", choices=PARTS, help="a part of --accuracy")
    parser.add_argument("--rounds", type=positive, help="another length, which is not published")
    parser.add_argument("--data", help="folder with Fashion-MNIST (default: Debian's)")
    recording.add_output_option(parser)
    options = parser.parse_args(arguments)
    if options.only and not options.accuracy:
        parser.error("--only needs --accuracy")
    if options.rounds is not None and options.rounds <= WARM_UP_ROUNDS:
        parser.error(f"--rounds must be above {WARM_UP_ROUNDS}, not {options.rounds}")
    if not (ROOT / ".venv-torch").exists():
        raise SystemExit("PyTorch's environment is missing. Run `make torch` first.")

    if options.accuracy:
        case = Case(options.rounds or ACCURACY_ROUNDS, options.data)
        _compare_accuracy(case, options.only or PARTS, options.output)
    else:
        _compare_speed(Case(options.rounds or SPEED_ROUNDS, options.data), options.output)
    return 0


def _compare_speed(case: Case, output: Path | None) -> None:
    cores = len(os.sched_getaffinity(0))
    thread_counts = [2**power for power in range(cores.bit_length())]
    loops = {count: _timed(replace(case, loop_threads=count)) for count in thread_counts}
    threads = min(loops, key=lambda count: loops[count]["round_seconds"])
    loop = loops[threads]
    hundred = _timed(case)
    thousand = _timed(replace(case, sites=1000))
    print(f"trial / plain loop: {hundred['round_seconds'] / loop['round_seconds']:.2f}")
    print(f"1,000 / 100 sites: {thousand['round_seconds'] / hundred['round_seconds']:.2f}")
    print(f"memory of the trial: {hundred['peak_bytes'] / 2**30:.2f} GiB")
    results = {"loop": loop, "loop_threads": threads, "hundred": hundred, "thousand": thousand}
    run = recording.record(results, rounds=case.rounds, warm_up=WARM_UP_ROUNDS)
    recording.save("trial_speed", run, output, is_default=case.rounds == SPEED_ROUNDS)


def _compare_accuracy(case: Case, parts: Sequence[str], output: Path | None) -> None:
    runs = []
    for part in parts:
        split, system = part.split("/")
        measured = _run(replace(case, split=split, **SYSTEMS[system]))
        print(f"{part}: {measured['accuracy'][-1]:.2%}", flush=True)
        results = {name: measured[name] for name in ("accuracy", "sha256")}
        runs.append(recording.record(results, part=part, rounds=case.rounds))
        recording.save_parts("trial_accuracy", runs, output, case.rounds == ACCURACY_ROUNDS)


def _timed(case: Case) -> dict[str, float]:
    started = time.monotonic()
    measured = _run(case)
    ends = measured["ends"][WARM_UP_ROUNDS - 1 :]
    figures = {
        # The mean, because a median would hide work that only some rounds do.
        "round_seconds": round((ends[-1] - ends[0]) / (len(ends) - 1), 4),
        "total_seconds": round(time.monotonic() - started, 1),
        "peak_bytes": measured["peak_bytes"],
    }
    print(f"{case}: {figures}", flush=True)
    return figures


def _run(case: Case) -> dict[str, Any]:
    """Return what ``contender.py`` prints, and the peak memory of all its processes."""
    contender = Path(__file__).with_name("contender.py")
    command = torch_command(contender, EXAMPLE, json.dumps(asdict(case)))
    older = running_pids()
    peak = 0
    printed = None
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        while printed is None:
            try:
                printed, _ = process.communicate(timeout=MEMORY_INTERVAL_SECONDS)
            except subprocess.TimeoutExpired:
                peak = max(peak, tree_bytes(process.pid, older))
    if process.returncode:
        raise SystemExit(f"{case} failed with status {process.returncode}.")
    return {**json.loads(printed.splitlines()[-1]), "peak_bytes": peak}
