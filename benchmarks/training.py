"""The same federated training, aggregated by ours and by the others: accuracy, bits and idle time.

    python benchmarks/training.py            # about ten minutes on two idle cores
    python benchmarks/training.py --quick    # two clients and two rounds; prints, and keeps nothing

A network of 24.6 MiB learns scikit-learn's digits, which are dealt out unevenly to ten clients. Each
system aggregates a training of its own, from the same start and with the same seeds. In some
rounds of ours every system gets the very same updates, too: what differs then is one aggregation.

What is measured goes into ``benchmarks/results/training.json``; at the end ``docs/benchmarks.md`` is
made anew. An interrupted run keeps nothing: it begins again.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import measured_store
import side_by_side
from arguments import writable_folder
from benchmarks_training import training_sections
from experiments import SHARDS
from functions import Functions
from kept import TRAINING_RESULTS
from ours import Ours
from report import surroundings
from scene import Scene
from systems import Paper, Server, SharedLifl, Tree
from trained import Setting, Training, aggregate, difference, trajectory

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Tell = Callable[[str], None]

OTHERS = (
    Paper(SHARDS),
    Tree("tree", "published"),
    Tree("tree", "streamed"),
    Tree("lifl", "published"),
    SharedLifl(),
    Server("server"),
)
CUTS = (1, 2, 8)
"""Other numbers of shards, whose bits must be those of ours with ``SHARDS``."""

QUICK = Setting(rounds=2, clients=2, alpha=10.0)


def measure(scene: Scene, setting: Setting, others: Sequence[Any], tell: Tell) -> dict[str, Any]:
    """All trainings, as they are kept."""
    of, ours = Training(setting), Ours(SHARDS)
    curves: dict[str, list[float]] = {}
    seconds: dict[str, list[float]] = {}
    one_step, models = [], {}
    alike = {1, (1 + setting.rounds) // 2, setting.rounds}
    for system in (ours, *others):
        for now in trajectory(scene, system, of):
            curves.setdefault(system.name, []).append(now.accuracy)
            seconds.setdefault(system.name, []).append(now.made.seconds)
            models[system.name] = now.made.model
            tell(f"{system.name}, round {now.number}: {now.accuracy:.1%}, {now.made.seconds:.1f} s")
            if system is not ours or now.number not in alike:
                continue
            for other in (ours, *map(Ours, CUTS), Paper(1), *others):
                model = now.made.model
                if other is not ours:
                    model = aggregate(scene, other, now.work).model
                differs = difference(model, now.made.model)
                one_step.append(
                    {
                        "round": now.number,
                        "system": other.name,
                        "error": now.work.error([model]),
                        "sha256": hashlib.sha256(model.tobytes()).hexdigest(),
                        **differs._asdict(),
                    }
                )
                tell(f"  {other.name}, the same updates: {differs.share:.2%} differ")
    return {
        "clients": setting.clients,
        "rounds": setting.rounds,
        "model_bytes": of.layout.size,
        "test_examples": len(of.test),
        "ours": ours.name,
        "curves": curves,
        "seconds": seconds,
        "training_seconds": of.seconds[: setting.rounds],
        "one_step": one_step,
        "final": {
            name: difference(model, models[ours.name])._asdict() for name, model in models.items()
        },
    }


def main() -> int:
    """Measure, keep it, and make the page anew."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="a small one; keeps nothing")
    parser.add_argument(
        "--folder",
        type=writable_folder,
        metavar="DIR",
        help="where the store keeps its data: 15 GB",
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    setting = QUICK if options.quick else Setting()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="gradsharding-", dir=options.folder) as folder,
            Functions() as functions,
            measured_store.running(Path(folder)) as store,
        ):
            store.server.create_bucket(side_by_side.BUCKET)
            doors = measured_store.Doors([store.server.endpoint], shared=True)
            scene = Scene(store, side_by_side.BUCKET, doors, functions, lambda_limits=False)
            about = surroundings()
            found = measure(
                scene, setting, OTHERS, lambda line: print(line, file=sys.stderr, flush=True)
            )
            load = f"{os.getloadavg()[0]:.1f}"
            found["surroundings"] = {**about, "load at the end": load}
            if options.quick:
                print("\n\n".join(training_sections(found, (), Path(folder))))
                return 0
    except KeyboardInterrupt:
        sys.stderr.write("interrupted: nothing is kept, begin again\n")
        return 130
    text = json.dumps(found, indent=1, sort_keys=True) + "\n"
    TRAINING_RESULTS.write_text(text, encoding="utf-8")
    side_by_side.make_page()
    return 0


if __name__ == "__main__":
    sys.exit(main())
