"""What only a real GPU shows about trials."""

import gc
import runpy
import subprocess
import sys
import weakref
from pathlib import Path

import pytest
import torch

from gradsharding.trials import TrialFailed, simulate

CNN = Path(__file__).parents[2] / "examples/fashion_mnist/cnn.py"

SEEDED_CALLER = """
import torch
from gradsharding.trials import simulate

def train(weights, site):
    return {"w": torch.rand(1, device="cuda")}, 1

torch.manual_seed(1)
torch.cuda.manual_seed(2)
assert not torch.cuda.is_initialized()
simulate({"w": torch.zeros(1)}, train=train, sites=2, rounds=1, workers=0)
drawn = torch.rand(4, device="cuda")
torch.cuda.manual_seed(2)
assert drawn.equal(torch.rand(4, device="cuda"))
"""


def test_callers_seed_survives_a_trial_that_starts_cuda(tmp_path):
    subprocess.run([sys.executable, "-c", SEEDED_CALLER], cwd=tmp_path, check=True)


def test_each_worker_gets_the_callers_tensors_on_its_gpu(tmp_path):
    step = torch.ones(1, device="cuda")

    def train(weights, _site):
        assert step.is_cuda
        assert torch.cuda.device_count() == 1
        return {"w": torch.as_tensor(weights["w"], device="cuda") + step}, 1, {"step": step}

    trial = simulate({"w": step}, train=train, sites=4, rounds=1, gpus=[0, 0], directory=tmp_path)
    assert [(row["sites"], row["train_step"]) for row in trial.history] == [(4, 1)]


@pytest.mark.parametrize("workers", [0, 1])
def test_no_dead_model_outlasts_its_call(tmp_path, workers):
    earlier = []

    def train(weights, _site):
        alive = sum(found() is not None for found in earlier)
        model = torch.nn.Linear(1, 1, device="cuda")
        model.register_forward_hook(lambda *_, own=model: None)  # a reference cycle
        earlier.append(weakref.ref(model))
        gc.collect(1)  # A long training moves the model to the oldest generation.
        return {"w": weights["w"] + 1}, 1, {"alive": alive}

    initial = {"w": torch.zeros(1)}
    trial = simulate(initial, train=train, sites=4, rounds=1, workers=workers, directory=tmp_path)
    assert [row["train_alive"] for row in trial.site_history] == [0] * 4


def test_lack_of_memory_names_the_remedies(tmp_path):
    def train(_weights, _site):
        torch.empty(1 << 42, dtype=torch.uint8, device="cuda")

    with pytest.raises(TrialFailed, match=r"gpus=.*workers="):
        simulate({"w": torch.zeros(1)}, train=train, sites=2, gpus=[0, 0], directory=tmp_path)


def test_examples_cnn_gives_the_scores_of_a_cpu():
    model = runpy.run_path(str(CNN))["CNN"]()
    images = torch.rand(10, 1, 28, 28)
    expected = model(images)
    # Convolutions use TF32.
    torch.testing.assert_close(model.cuda()(images.cuda()).cpu(), expected, rtol=0, atol=1e-3)
