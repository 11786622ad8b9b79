"""A trial's functions with models on either device."""

import importlib
import re
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gradsharding._tools.trials.workers.contents import Contents
from gradsharding._tools.trials.workers.seeding import preserving_generators, seed_generators
from gradsharding.trials import simulate

GUIDE = Path(__file__).parents[2] / "docs/guides/simulate.md"

HOOKED = """
import torch

model = torch.nn.Linear(2, 1, bias=False, device={device!r})
torch.nn.init.zeros_(model.weight)
model.register_buffer("empty", torch.empty(0), persistent=False)
model.weight.register_hook(lambda gradient: gradient * gradient.new_tensor([0, 1]))
"""


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_guides_function_trains_a_model_of_any_dtype(tmp_path, monkeypatch, device, dtype):
    section = GUIDE.read_text().partition("## Use GPUs")[2]
    code = re.search(r"(?s)```python\n(.*?)```", section)[1].replace('"cuda"', repr(device))
    trials = []

    def new_model():
        layer = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(layer.weight)
        return layer

    def fit(model, _index):
        assert model.weight.device.type == device
        model.to(dtype).weight.data += 1
        return 1

    def small_trial(initial, *, train, gpus, **_options):
        assert gpus[0] != gpus[1]  # two workers use two GPUs
        trials.append(simulate(initial, train=train, sites=1, rounds=2, gpus=[0]))

    monkeypatch.chdir(tmp_path)
    exec(code, {"__name__": "guide", "new_model": new_model, "fit": fit, "simulate": small_trial})
    assert load_file(trials[0].model)["weight"].item() == 2


def test_worker_keeps_the_hooks_of_a_modules_model(tmp_path, monkeypatch, device):
    (tmp_path / "hooked.py").write_text(HOOKED.format(device=device))
    monkeypatch.syspath_prepend(tmp_path)
    hooked = importlib.import_module("hooked")

    def train(_weights, _site):
        hooked.model(torch.ones(2, device=device)).backward()
        return {"weight": hooked.model.weight.grad}, 1

    try:
        trial = simulate(hooked.model, train=train, sites=1, rounds=1, directory=tmp_path / "trial")
    finally:
        del sys.modules["hooked"]
    assert load_file(trial.model)["weight"].tolist() == [[0, 1]]


def test_only_equal_tensors_have_equal_digests(device):
    tensors = [torch.full((3,), value, device=device) for value in (1.0, 1.0, 2.0)]
    first, same, other = (Contents(tensor).digest for tensor in tensors)
    assert first == same != other


def test_callers_seed_is_kept_without_a_gpu_and_without_private_names(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    torch.manual_seed(1)
    state = torch.get_rng_state()
    monkeypatch.delattr(torch.cuda, "_lazy_seed_tracker")
    with preserving_generators():
        torch.rand(1)
    assert torch.get_rng_state().equal(state)


def test_seed_that_waits_for_cuda_stays_queued(monkeypatch):
    """With a GPU, ``test_cuda_trials.py`` checks the numbers themselves."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    torch.manual_seed(1)
    queued = torch.cuda._lazy_seed_tracker.get_calls()
    with preserving_generators():
        seed_generators(2)
    assert torch.cuda._lazy_seed_tracker.get_calls() == queued
