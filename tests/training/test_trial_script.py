"""An ordinary PyTorch script runs unchanged as a trial, and equals its own plain loop."""

import subprocess
import sys

import pytest
from support.notebook import notebook_kernel
from support.trials import PATIENCE, Desk

pytestmark = pytest.mark.server

SCRIPT = """
import logging
import torch
from torch.utils.data import DataLoader, Dataset
from gradsharding.trials import simulate

torch.backends.cudnn.deterministic = True
torch.backends.cudnn.allow_tf32 = False
torch.set_float32_matmul_precision("high")
torch.use_deterministic_algorithms(True, warn_only=True)
torch.set_default_dtype(torch.float64)
POINTS = torch.randn(8, 2)

class Line(Dataset):
    def __len__(self):
        return len(POINTS)

    def __getitem__(self, index):
        return POINTS[index], POINTS[index].sum()

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 1)

def collate(pairs):
    return torch.stack([x for x, _ in pairs]), torch.tensor([[float(y)] for _, y in pairs])

def fit(weights, **loading):
    model = Net()
    model.load_state_dict({name: torch.as_tensor(value) for name, value in weights.items()})
    for x, y in DataLoader(Line(), batch_size=4, collate_fn=collate, **loading):
        assert y.dtype == torch.float64
        model.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.grad
    return model

def train(weights, site):
    assert torch.backends.cudnn.deterministic and not torch.backends.cudnn.allow_tf32
    assert torch.backends.cuda.matmul.allow_tf32
    assert torch.is_deterministic_algorithms_warn_only_enabled()
    model = fit(weights, num_workers=1, multiprocessing_context="spawn")
    torch.save(model, "whole.pt")
    return model.state_dict(), len(POINTS)

# Like most scripts, it has no main guard.
logging.getLogger("gradsharding").addHandler(logging.FileHandler("warnings"))
initial = Net().state_dict()
trial = simulate(initial, train=train, sites=1, rounds=1)

from safetensors.torch import load_file
expected = fit(initial).state_dict()
torch.testing.assert_close(load_file(trial.model), dict(expected))
torch.testing.assert_close(torch.load("whole.pt", weights_only=False).state_dict(), expected)
assert open("warnings").read() == ""
"""


def test_script_runs_from_a_file(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, "script.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_script_runs_in_a_notebook(tmp_path):
    with notebook_kernel(Desk(tmp_path)) as (_, client):
        client.execute(SCRIPT)
        reply = client.get_shell_msg(timeout=3 * PATIENCE)["content"]
    assert reply["status"] == "ok", reply["evalue"]
