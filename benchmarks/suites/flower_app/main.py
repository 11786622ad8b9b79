"""Measure the rounds of examples/flower_digits on Flower's deployment runtime, and on ours.

    python -m benchmarks flower_app

Three sites train without evaluating. The same training under `join --function` shows what
`join --flower` adds to a round.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any

from baselines.rounds.workload import SITES, Workload
from harness.arguments import parser_for
from reporting.pages import render
from suites.flower_app.systems import APP, START, Running
from suites.micro.recording import add_output_option, record, save
from suites.rounds.deployment import Deployment
from suites.rounds.frameworks import packages, program, version
from suites.trials.memory import running_pids, tree_bytes

# The mirrored order cancels a steady drift of the machine's speed.
_ORDER = ("flower", "bridge", "function", "function", "bridge")
_TIMED_ROUNDS = {"flower": 2, "bridge": 15, "function": 15}
_SAMPLE_SECONDS = 1


class _Observer:
    """Follows a system through what the app prints, and samples its servers' memory."""

    def __init__(self, deployment: Deployment, running: Running, older: set[int]) -> None:
        self.peak_bytes = dict.fromkeys(running.servers, 0)
        self._deployment = deployment
        self._running = running
        self._older = older
        self._next_sample = 0.0

    def wait_until_trained(self, round_: int) -> tuple[float, int]:
        """Return the time at which every site has trained a round, and their traffic so far.

        Each site's bytes are read when it has trained, since an early one uploads before the others.
        """
        traffic = {}

        def has_trained() -> bool:
            self._sample_memory()
            for site, link in self._running.sites.items():
                if f"Trained round {round_} " in self._deployment.output(site):
                    traffic.setdefault(site, link.uploaded + link.downloaded)
            return len(traffic) == SITES

        self._deployment.wait_for(f"the training of round {round_}", has_trained)
        return time.monotonic(), sum(traffic.values())

    def _sample_memory(self) -> None:
        if time.monotonic() < self._next_sample:
            return
        self._next_sample = time.monotonic() + _SAMPLE_SECONDS
        for role, process in self._running.servers.items():
            used = tree_bytes(process.pid, self._older)
            self.peak_bytes[role] = max(self.peak_bytes[role], used)


def measure(system: str, rounds: int, folder: Path) -> dict[str, Any]:
    """Start one system, and return the figures of as many rounds after its first training."""
    older = running_pids()
    # The app brings its own model, so the workload gives only the folder and the rounds.
    workload = Workload.create(folder, size=0, timed_rounds=rounds)
    # PyTorch's environment follows Flower's, so that it adds only what that one lacks.
    paths = os.environ.get("PYTHONPATH"), packages("flower"), packages("torch"), str(APP)
    with Deployment(workload) as deployment:
        deployment.environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        deployment.environment["OMP_NUM_THREADS"] = "1"
        running = START[system](deployment)
        observer = _Observer(deployment, running, older)
        readings = [observer.wait_until_trained(number) for number in range(1, rounds + 2)]
    ends, traffic = zip(*readings, strict=True)
    moved = traffic[-1] - traffic[0]
    return {
        "system": system,
        "seconds": [round(end - start, 3) for start, end in pairwise(ends)],
        "site_bytes": round(moved / rounds / SITES),
        "peak_bytes": observer.peak_bytes,
    }


def main() -> int:
    """Measure the systems in turn, and print their table."""
    parser = parser_for(__doc__)
    add_output_option(parser)
    options = parser.parse_args()
    if not all(program(system, "python").exists() for system in ("flower", "torch")):
        parser.error("the environment of Flower or PyTorch is missing: run `make flower`")
    turns = []
    for system in _ORDER:
        with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
            turns.append(measure(system, _TIMED_ROUNDS[system], Path(folder)))
        print(f"{system}: {mean(turns[-1]['seconds']):.3f} s per round", file=sys.stderr)
    run = record({"flower": version("flower"), "turns": turns}, sites=SITES, rounds=_TIMED_ROUNDS)
    save("flower_app", run, options.output, is_default=True)
    print(render("micro/flower_app.md", micro={"flower_app": [run]}))
    return 0
