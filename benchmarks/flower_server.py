"""What a Flower server holds in memory: its own FedAvg beside gradsharding.flower, same app and model.

Each is a run in Flower's simulation with three clients and two rounds, in a process of its own, against the
embedded store. What counts is the peak of resident memory of the process of the server app, where the
arrays of replies arrive; the clients are processes of Ray's, and a round of ours has processes of its
own, whose memory is held to spec.function.memoryMiB. Needs ``make flower`` once.

    python benchmarks/flower_server.py --mib 64
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path

import numpy as np
from arguments import positive

from gradsharding.formats.serialize import to_safetensors
from gradsharding.store.embedded import EmbeddedStore

ROOT = Path(__file__).parents[1]
WAYS = ("nothing", "plain", "stored", "key")
LAYERS = 8


def measure(store: EmbeddedStore, way: str, mib: int) -> dict[str, int]:
    """The peaks of one run, in bytes."""
    environment = {
        **os.environ,
        "AWS_ACCESS_KEY_ID": store.access_key,
        "AWS_SECRET_ACCESS_KEY": store.secret_key,
        "PYTHONPATH": os.pathsep.join((f"{ROOT}/operator", f"{ROOT}/reducer_image")),
        "FLWR_TELEMETRY_ENABLED": "0",
        "RAY_USAGE_STATS_ENABLED": "0",
    }
    program = ROOT / "benchmarks/baselines/flower_app.py"
    command = ROOT / ".venv/bin/gradsharding"
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "peaks.json")
        subprocess.run(
            [ROOT / ".venv-flower/bin/python", program, store.endpoint, command, way, str(mib), results],
            env=environment, check=True, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
        )  # fmt: skip
        return dict(json.loads(results.read_text()))


def main() -> None:
    """Print one line for each way."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=positive, default=64, help="the size of the model")
    parser.add_argument("--repeats", type=positive, default=3)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        EmbeddedStore.start(Path(folder)) as store,
    ):
        bucket = store.create_bucket("flower-memory")
        layers = {str(i): np.ones((given.mib << 18) // LAYERS, np.float32) for i in range(LAYERS)}
        bucket.put("initial.safetensors", to_safetensors(layers, 1))
        for way in WAYS:
            runs = [measure(store, way, given.mib) for _ in range(given.repeats)]
            peaks = [round(run["server"] / 2**20) for run in runs]
            print(f"{way:8} MiB at the peak: {peaks}", flush=True)


if __name__ == "__main__":
    main()
