"""Which GPUs a trial's processes may see. Nothing here uses one."""

import os
import sys
import time

import numpy as np
import pytest
from support.trials import Desk

from gradsharding.trials import TrialFailed, simulate

INITIAL = {"w": np.zeros(2, "f4")}
ON_DEMAND = ("XLA_PYTHON_CLIENT_PREALLOCATE", "TF_FORCE_GPU_ALLOW_GROWTH")

FULL_GPU = """
import os, sys, time
from pathlib import Path

Path(os.environ["GRADSHARDING_SITE"] + ".gpu-" + os.environ["CUDA_VISIBLE_DEVICES"]).touch()
while len(list(Path().glob("*.gpu-*"))) < 3:
    time.sleep(0.05)
sys.exit("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.")
"""


def test_each_entry_is_a_worker_that_sees_one_of_the_callers_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4, 6,7")
    monkeypatch.delenv(ON_DEMAND[0], raising=False)
    monkeypatch.setenv(ON_DEMAND[1], "false")
    arrived = tmp_path / "arrived"
    arrived.mkdir()

    def train(weights, _site):
        (arrived / str(os.getpid())).write_text(os.environ["CUDA_VISIBLE_DEVICES"])
        while len(list(arrived.iterdir())) < 3:
            time.sleep(0.05)
        assert [os.environ[name] for name in ON_DEMAND] == ["false", "false"]
        return {"w": weights["w"] + 1}, 1

    simulate(INITIAL, train=train, sites=5, rounds=1, gpus=[2, 1, 1], directory=tmp_path / "trial")
    assert sorted(file.read_text() for file in arrived.iterdir()) == ["6", "6", "7"]


@pytest.mark.parametrize("message", ["CUDA error: out of memory", "no data"])
def test_only_a_lack_of_gpu_memory_names_gpus_and_workers(tmp_path, message):
    def train(_weights, _site):
        raise RuntimeError(message)

    with pytest.raises(TrialFailed, match=message) as caught:
        simulate(INITIAL, train=train, sites=1, directory=tmp_path)
    for argument in ("gpus=", "workers="):
        assert (argument in str(caught.value)) == ("CUDA" in message)


@pytest.mark.parametrize("option", ["--exec", "--script"])
def test_commands_take_the_gpus_in_turn(tmp_path, option):
    np.savez(tmp_path / "initial.npz", **INITIAL)
    (tmp_path / "train.py").write_text(FULL_GPU)
    desk = Desk(tmp_path)
    desk.environment.pop("CUDA_VISIBLE_DEVICES", None)
    arguments = ["--sites", "3", "--gpus", "5, 2", option, f"{sys.executable} train.py"]
    try:
        output = desk.simulate("initial.npz", *arguments, status=3)
    finally:
        desk.close()
    seen = [file.suffix for file in sorted(tmp_path.glob("*.gpu-*"))]
    assert sorted(seen) == [".gpu-2", ".gpu-5", ".gpu-5"]
    assert option == "--exec" or seen[1] == ".gpu-2"
    assert "--gpus" in output
    assert ("--max-trainers" in output) == (option == "--exec")
