"""Compare the sampled trial of the Fashion-MNIST example with an independent plain loop."""

import runpy
from pathlib import Path

import numpy as np
import pytest
import torch

from gradsharding.client import load

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/fashion_mnist"
PLAIN_LOOP = ROOT / "benchmarks/suites/trials/plain_loop.py"


def random_examples(count):
    random = np.random.default_rng(count)
    return random.integers(256, size=(count, 28, 28), dtype=np.uint8), random.integers(
        10, size=count
    )


# Python 3.15 warns when PyTorch records a stack with a function from runpy.
@pytest.mark.filterwarnings("ignore:Module globals is missing a __spec__.loader")
def test_sampled_trial_matches_plain_loop(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    run = runpy.run_path(str(EXAMPLE / "sampled.py"))["run"]
    plain_loop = runpy.run_path(str(PLAIN_LOOP))["federated_averaging"]
    # The sizes differ, so that a wrong weighting shows.
    shares = [random_examples(15 + 5 * index) for index in range(12)]
    test = random_examples(500)
    options = {"sample": 3, "rounds": 3, "seed": 7}

    with torch.random.fork_rng(devices=[]):
        trial = run(shares, test, "iid", workers=1, directory=tmp_path / "trial", **options)
        models, accuracies = zip(*plain_loop(shares, test, **options), strict=True)

    final = {name: torch.tensor(array) for name, array in load(trial.model).items()}
    torch.testing.assert_close(final, models[-1], rtol=0, atol=1e-7)
    assert [row["test_accuracy"] for row in trial.history[1:]] == list(accuracies)
