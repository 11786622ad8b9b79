"""A trial in a real notebook kernel."""

import pytest
from safetensors.numpy import load_file
from support.notebook import notebook_kernel
from support.trials import PATIENCE, Desk

CELL = """
import time
from pathlib import Path
import numpy as np
from gradsharding.trials import simulate

steps = np.array([1, 2, 9], "f4")
slow_round = 2

def train(weights, site):
    if site.round == slow_round:
        Path("training").touch()
        time.sleep(600)
    return {"w": weights["w"] + steps[site.index]}, 1

def run(rounds=2):
    initial = {"w": np.zeros(4, "f4")}
    return simulate(initial, train=train, sites=3, rounds=rounds, workers=1, resume=True)

run()
"""


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path)


@pytest.fixture
def kernel(desk):
    with notebook_kernel(desk) as started:
        yield started


def test_interrupted_cell_leaves_no_process_and_resumes(desk, kernel):
    manager, client = kernel
    client.execute(CELL, stop_on_error=False)
    desk.wait_until((desk.folder / "training").exists)

    manager.interrupt_kernel()

    assert client.get_shell_msg(timeout=PATIENCE)["content"]["ename"] == "KeyboardInterrupt"
    assert [int(process.name) for process in desk.processes()] == [manager.provisioner.pid]

    client.execute("slow_round = None\nrun().model.rename('final.safetensors')")

    reply = client.get_shell_msg(timeout=PATIENCE)["content"]
    assert reply["status"] == "ok", reply
    assert load_file(desk.folder / "final.safetensors")["w"].tolist() == [8] * 4

    client.execute("def train(weights, site):\n    return weights['no such tensor']\nrun(3)")

    message = client.get_shell_msg(timeout=PATIENCE)["content"]["evalue"]
    assert "in train\n    return weights['no such tensor']" in message
