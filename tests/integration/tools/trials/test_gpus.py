"""Which GPUs a trial's processes may see. Nothing here uses one."""

import os
import sys
import time

import numpy as np
import pytest
from support.trials import Desk

from gradsharding.sdk import UsageError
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

LISTING = """\
GPU 0: NVIDIA A100-SXM4-40GB (UUID: GPU-5d5ba0d6-d33d-2b2c-524d-9e3d8d2b8a77)
  MIG 3g.20gb     Device  1: (UUID: MIG-c7384736-a75d-5afc-978f-d2f1294409fd)
"""


@pytest.fixture
def nvidia_smi(tmp_path, monkeypatch):
    """Return a function that installs a stand-in with this exit status, which lists one GPU."""
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    def install(status):
        program = tmp_path / "nvidia-smi"
        program.write_text(f"#!/bin/sh\n[ $1 = -L ] && echo '{LISTING}'\nexit {status}\n")
        program.chmod(0o755)

    return install


def gpu_of_worker(folder, gpus):
    def train(weights, _site):
        return {"w": weights["w"] + 1}, 1, {"gpu": int(os.environ["CUDA_VISIBLE_DEVICES"])}

    trial = simulate(INITIAL, train=train, sites=1, rounds=1, gpus=gpus, directory=folder / "trial")
    return trial.history[0]["train_gpu"]


def test_gpu_that_the_machine_lacks_is_refused(tmp_path, nvidia_smi):
    nvidia_smi(status=0)
    with pytest.raises(UsageError, match="`gpus` has 1"):
        gpu_of_worker(tmp_path, [0, 1])
    assert not (tmp_path / "trial").exists()
    assert gpu_of_worker(tmp_path, [0]) == 0


@pytest.mark.parametrize("case", ["missing", "failing", "limited"])
def test_numbers_are_trusted_where_the_listing_cannot_decide(
    tmp_path, monkeypatch, nvidia_smi, case
):
    if case == "missing":
        monkeypatch.setenv("PATH", str(tmp_path))
    elif case == "failing":
        nvidia_smi(status=9)
    else:
        nvidia_smi(status=0)
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert gpu_of_worker(tmp_path, [1]) == 1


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
def test_commands_take_the_gpus_in_turn(tmp_path, nvidia_smi, option):
    nvidia_smi(status=9)  # this machine's own may list fewer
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
