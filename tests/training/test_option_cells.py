"""Check that models learn Fashion-MNIST, in short cells of the ``option_costs`` benchmark."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MIN_ACCURACY = {"mild-FedAvg-late": 0.72, "mild-FedAdam-overlap": 0.67, "mild-DiLoCo-Int4": 0.74}
"""About three points below the benchmark's third round, and above its first."""

pytestmark = pytest.mark.skipif(
    not Path("/usr/share/datasets/fashion-mnist").exists(), reason="needs dataset-fashion-mnist"
)


def python(folder, *arguments):
    with subprocess.Popen([sys.executable, *arguments], cwd=folder) as process:
        try:
            assert process.wait() == 0
        finally:
            process.terminate()  # Unlike a kill, this lets it stop its own processes.


def test_three_cells_learn(tmp_path):
    """The benchmark itself fails unless each option took effect."""
    cells = [f"--only={cell}" for cell in MIN_ACCURACY]
    options = ["--rounds=3", "--seeds=1", f"--output={tmp_path / 'cells.json'}"]
    python(ROOT, "-m", "benchmarks", "option_costs", *cells, *options)
    [table] = json.loads((tmp_path / "cells.json").read_text())
    for cell, minimum in MIN_ACCURACY.items():
        assert table["results"][f"{cell}-0"]["accuracy"][-1] > minimum, cell


@pytest.mark.soak
def test_example_learns_under_simulate(tmp_path):
    example = str(ROOT / "examples/fashion_mnist/mlp.py")
    python(tmp_path, example, "--initial=mlp.safetensors")
    script = shlex.join([sys.executable, example, "--optimizer=AdamW", "--bf16"])
    options = ["--sites=2", "--rounds=2", "--evaluation", "--best=accuracy", f"--script={script}"]
    python(tmp_path, "-m", "gradsharding", "simulate", "mlp.safetensors", *options)
    report = json.loads((tmp_path / "trial/report.json").read_text())
    assert report["best"]["value"] > 0.6
