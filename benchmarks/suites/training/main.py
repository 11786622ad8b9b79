"""Aggregate the same federated training with every system, and compare accuracy and output bits.

    python -m benchmarks training            # about 10 minutes on two idle cores
    python -m benchmarks training --quick    # two clients and two rounds; only prints

A 24.6 MiB network learns scikit-learn's digits, split unevenly across ten clients. Each system aggregates its own
training run from the same seeds. In some rounds all systems also aggregate identical updates, which isolates the
effect of one aggregation.

The results are saved to benchmarks/results/training.json, and docs/benchmarks/ is rendered. An interrupted run
cannot be resumed.
"""

from __future__ import annotations

import hashlib
import os
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baselines.catalog import SHARDS
from baselines.ours import GradsSharding
from baselines.systems import Paper, Server, SharedLifl, Tree
from harness.arguments import parser_for, writable_directory
from harness.backend import LocalBackend, local_backend
from harness.machine import environment
from harness.results import TRAINING_RESULTS, write_json
from reporting.pages import render_training, write_pages

from suites.training.federation import Setting, Training, aggregate, difference, trajectory

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Log = Callable[[str], None]

OTHERS = (
    Paper(SHARDS),
    Tree("tree", "published"),
    Tree("tree", "streamed"),
    Tree("lifl", "published"),
    SharedLifl(),
    Server("server"),
)
OTHER_SHARD_COUNTS = (1, 2, 8)
"""Their outputs must be bit-identical to the output with ``SHARDS``."""

QUICK = Setting(rounds=2, clients=2, alpha=10.0)


def measure(
    backend: LocalBackend, setting: Setting, others: Sequence[Any], log: Log
) -> dict[str, Any]:
    """Train with every system and return the results in their stored format."""
    training, ours = Training(setting), GradsSharding(SHARDS)
    curves: dict[str, list[float]] = {}
    seconds: dict[str, list[float]] = {}
    one_step, models = [], {}
    compared_rounds = {1, (1 + setting.rounds) // 2, setting.rounds}
    for system in (ours, *others):
        for step in trajectory(backend, system, training):
            curves.setdefault(system.name, []).append(step.accuracy)
            seconds.setdefault(system.name, []).append(step.made.seconds)
            models[system.name] = step.made.model
            log(
                f"{system.name}, round {step.number}: {step.accuracy:.1%}, {step.made.seconds:.1f} s"
            )
            if system is not ours or step.number not in compared_rounds:
                continue
            for other in (ours, *map(GradsSharding, OTHER_SHARD_COUNTS), Paper(1), *others):
                model = step.made.model
                if other is not ours:
                    model = aggregate(backend, other, step.work).model
                differs = difference(model, step.made.model)
                one_step.append(
                    {
                        "round": step.number,
                        "system": other.name,
                        "error": step.work.error([model]),
                        "sha256": hashlib.sha256(model.tobytes()).hexdigest(),
                        **differs._asdict(),
                    }
                )
                log(f"  {other.name}, identical updates: {differs.share:.2%} differ")
    return {
        "clients": setting.clients,
        "rounds": setting.rounds,
        "model_bytes": training.layout.size,
        "test_examples": len(training.test),
        "ours": ours.name,
        "curves": curves,
        "seconds": seconds,
        "training_seconds": training.seconds[: setting.rounds],
        "one_step": one_step,
        "final": {
            name: difference(model, models[ours.name])._asdict() for name, model in models.items()
        },
    }


def main() -> int:
    """Measure, save the results and render the pages."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--quick", action="store_true", help="run a small training and only print the results"
    )
    parser.add_argument(
        "--folder",
        type=writable_directory,
        metavar="DIR",
        help="data directory of the store; needs 15 GB",
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    setting = QUICK if options.quick else Setting()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder,
            local_backend(Path(folder)) as backend,
        ):
            about = environment()
            found = measure(
                backend, setting, OTHERS, lambda line: print(line, file=sys.stderr, flush=True)
            )
            load = f"{os.getloadavg()[0]:.1f}"
            found["surroundings"] = {**about, "load at the end": load}
            if options.quick:
                print(render_training(found))
                return 0
    except KeyboardInterrupt:
        sys.stderr.write("interrupted: no results were saved\n")
        return 130
    write_json(TRAINING_RESULTS, found, sort_keys=True)
    write_pages()
    return 0
