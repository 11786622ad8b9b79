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
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import yaml
from sklearn.datasets import load_digits

from gradsharding.client import Store, upload

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TORCH = ROOT / ".venv-torch/bin/python"
CLIENTS, ALPHA, SEED = 10, 0.1, 3
TEST_EXAMPLES = 360
FEWEST_EXAMPLES = 20
METHODS = {
    "FedAvg": {"method": "FedAvg"},
    "FedAdam": {"method": "FedAdam", "serverLearningRate": 0.02, "tau": 0.001},
}


def digits(file: Path) -> None:
    """Write a skewed split of the digits: most clients get only two or three classes."""
    dataset = load_digits()
    order = np.random.default_rng(SEED).permutation(len(dataset.target))
    images = (dataset.data[order] / 16).astype(np.float32).reshape(-1, 1, 8, 8)
    labels = dataset.target[order].astype(np.int64)
    test_images, images = np.split(images, [TEST_EXAMPLES])
    test_labels, labels = np.split(labels, [TEST_EXAMPLES])
    arrays = {"clients": np.array(CLIENTS), "test_x": test_images, "test_y": test_labels}
    for number, indices in enumerate(skewed_split(labels)):
        arrays |= {f"{number}_x": images[indices], f"{number}_y": labels[indices]}
    np.savez(file, **arrays)


def skewed_split(labels: np.ndarray) -> list[np.ndarray]:
    """Divide each class in Dirichlet proportions, and return the indices of each client."""
    random = np.random.default_rng(SEED)
    while True:
        owners = np.empty_like(labels)
        for label in np.unique(labels):
            members = random.permutation(np.flatnonzero(labels == label))
            borders = np.cumsum(random.dirichlet([ALPHA] * CLIENTS))[:-1] * len(members)
            for client, piece in enumerate(np.split(members, borders.astype(np.int64))):
                owners[piece] = client
        split = [np.flatnonzero(owners == client) for client in range(CLIENTS)]
        if min(map(len, split)) >= FEWEST_EXAMPLES:
            return split


@contextmanager
def local_store(folder: Path) -> Iterator[str]:
    """Run ``gradsharding store``, export its credentials, and yield its endpoint."""
    command = [sys.executable, "-m", "gradsharding", "store", "--dir", folder, "--bucket", "digits"]
    with subprocess.Popen([*command, "--json"], stdout=subprocess.PIPE) as server:
        try:
            started = json.loads(server.stdout.readline())
            os.environ["AWS_ACCESS_KEY_ID"] = started["access_key"]
            os.environ["AWS_SECRET_ACCESS_KEY"] = started["secret_key"]
            yield started["endpoint"]
        finally:
            server.terminate()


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


def run(name: str, folder: Path, endpoint: str, rounds: int) -> list[float]:
    """Run one series and return the accuracy of the initial model and after each round."""
    file, results = folder / f"{name}.yaml", folder / f"{name}.json"
    file.write_text(yaml.safe_dump(series(name, METHODS[name], endpoint, rounds)))
    arguments = [folder / "digits.npz", f"{name.lower()}/latest.json", endpoint, "digits"]
    clients = subprocess.Popen(
        [TORCH, HERE / "clients.py", *arguments, results],
        env=os.environ | {"PYTHONPATH": python_path()},
    )
    try:
        program = [sys.executable, "-m", "gradsharding", "run", file]
        subprocess.run(program, check=True)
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


def upload_initial_model(folder: Path, endpoint: str) -> None:
    """Upload the initial model that both series start from."""
    write = (
        "import sys; from clients import network; from gradsharding.torch import save_update;"
        "save_update(network(), sys.argv[1], num_examples=1)"
    )
    initial = folder / "initial.safetensors"
    command = [TORCH, "-c", write, initial]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": python_path()}, check=True)
    upload(initial, Store.from_environment(endpoint, "digits"), "initial.safetensors")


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
        with local_store(folder / "store") as endpoint:
            upload_initial_model(folder, endpoint)
            curves = {method: run(method, folder, endpoint, options.rounds) for method in METHODS}
    (options.out / "accuracy.json").write_text(json.dumps(curves) + "\n")
    draw(options.out / "accuracy.png", curves)
    for method, curve in curves.items():
        print(f"{method:8}  " + " ".join(f"{one:.0%}" for one in curve))
    return 0


if __name__ == "__main__":
    sys.exit(main())
