"""Compare FedAvg and FedAdam on the federated training of a small PyTorch network.

    python examples/digits_torch/compare.py             # about four minutes; requires: make torch
    python examples/digits_torch/compare.py --rounds 3 --out DIR

Starts a local store and runs one series per method (``gradsharding run series.yaml``), each with
ten clients whose classes barely overlap. Writes ``accuracy.png`` and ``accuracy.json`` to DIR.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import yaml

from gradsharding._shared.store.embedded import EmbeddedStore
from gradsharding._tools.demo import training

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TORCH = ROOT / ".venv-torch/bin/python"
CLIENTS, ALPHA, SEED = 10, 0.1, 3
METHODS = {
    "FedAvg": {"method": "FedAvg"},
    "FedAdam": {"method": "FedAdam", "serverLearningRate": 0.02, "tau": 0.001},
}


def digits(file: Path) -> None:
    """Write a skewed split of the digits: most clients get only two or three classes."""
    train, test = training.load_digits(SEED)
    arrays = {"clients": np.array(CLIENTS), "test_x": images(test.x), "test_y": test.y}
    split = training.dirichlet_split(train.y, CLIENTS, ALPHA, SEED)
    for number, indices in enumerate(split):
        share = train.take(indices)
        arrays |= {f"{number}_x": images(share.x), f"{number}_y": share.y}
    np.savez(file, **arrays)


def images(rows: np.ndarray) -> np.ndarray:
    """Reshape rows of 64 pixels into single-channel images."""
    return rows.reshape(-1, 1, 8, 8)


def series(
    name: str, aggregation: dict[str, object], endpoint: str, rounds: int
) -> dict[str, object]:
    """Build the AggregationSeries for one method."""
    folder = f"{name.lower()}/{{round}}"
    output = {"bucket": "digits", "key": f"{folder}/model.safetensors"}
    if aggregation["method"] != "FedAvg":
        output["statePrefix"] = f"{folder}/state/"
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": name.lower()},
        "spec": {
            "rounds": rounds,
            "initialModel": {"key": "initial.safetensors"},
            "pointer": {"bucket": "digits", "key": f"{name.lower()}/latest.json"},
            "template": {
                "store": {"endpoint": endpoint},
                "updates": {
                    "bucket": "digits",
                    "prefix": f"{folder}/updates/",
                    "minCount": CLIENTS,
                    "maxCount": CLIENTS,
                },
                "aggregation": aggregation,
                "output": output,
                "function": {"memoryMiB": 128},
            },
        },
    }


def run(name: str, folder: Path, store: EmbeddedStore, rounds: int) -> list[float]:
    """Run one series and return the accuracy of the initial model and after each round."""
    file, results = folder / f"{name}.yaml", folder / f"{name}.json"
    file.write_text(yaml.safe_dump(series(name, METHODS[name], store.endpoint, rounds)))
    environment = {
        **os.environ,
        "AWS_ACCESS_KEY_ID": store.access_key,
        "AWS_SECRET_ACCESS_KEY": store.secret_key,
    }
    arguments = [folder / "digits.npz", f"{name.lower()}/latest.json", store.endpoint, "digits"]
    clients = subprocess.Popen(
        [TORCH, HERE / "clients.py", *arguments, results],
        env=environment | {"PYTHONPATH": python_path()},
    )
    try:
        program = [sys.executable, "-m", "gradsharding", "run", file]
        subprocess.run(program, env=environment, check=True)
        if clients.wait(60):
            raise SystemExit("The clients failed; see their error above.")
    finally:
        clients.kill()
        clients.wait()
    accuracies: list[float] = json.loads(results.read_text())
    return accuracies


def python_path() -> str:
    """Add this example and the checkout to PYTHONPATH, because PyTorch's environment lacks them."""
    folders = HERE, ROOT / "operator", ROOT / "reducer_image", os.environ.get("PYTHONPATH")
    return os.pathsep.join(str(folder) for folder in folders if folder)


def upload_initial_model(folder: Path, store: EmbeddedStore) -> None:
    """Upload the initial model that both series start from."""
    write = (
        "import sys; from clients import network; from gradsharding.torch import save_update;"
        "save_update(network(), sys.argv[1], num_examples=1)"
    )
    initial = folder / "initial.safetensors"
    command = [TORCH, "-c", write, initial]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": python_path()}, check=True)
    store.create_bucket("digits").put("initial.safetensors", initial.read_bytes())


def draw(file: Path, curves: dict[str, list[float]]) -> None:
    """Plot accuracy by round."""
    import matplotlib as mpl

    mpl.use("Agg")
    import matplotlib.pyplot as plt

    figure, axes = plt.subplots(figsize=(7, 4))
    for name, colour in zip(curves, ("#909090", "#1f6f8b"), strict=True):
        axes.plot([100 * one for one in curves[name]], label=name, color=colour, marker="o", ms=3)
    axes.set_xlabel("round")
    axes.set_ylabel("test accuracy (%)")
    axes.legend()
    axes.grid(alpha=0.3)
    figure.tight_layout()
    figure.savefig(file, dpi=130, metadata={"Software": None})


def main() -> int:
    """Run both series and plot the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=40, help="rounds per method (default: 40)")
    parser.add_argument("--out", type=Path, default=Path("digits-output"), metavar="DIR")
    options = parser.parse_args()
    if not TORCH.exists():
        raise SystemExit(f"PyTorch is not installed in {TORCH.parents[1]}. Run: make torch")
    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as name:
        folder = Path(name)
        digits(folder / "digits.npz")
        with EmbeddedStore.start(folder / "store") as store:
            upload_initial_model(folder, store)
            curves = {method: run(method, folder, store, options.rounds) for method in METHODS}
    (options.out / "accuracy.json").write_text(json.dumps(curves) + "\n")
    draw(options.out / "accuracy.png", curves)
    for method, curve in curves.items():
        print(f"{method:8}  " + " ".join(f"{one:.0%}" for one in curve))
    return 0


if __name__ == "__main__":
    sys.exit(main())
