"""A trial in a real notebook kernel."""

import asyncio

import pytest
from jupyter_client import KernelManager
from jupyter_client.kernelspec import KernelSpecManager
from safetensors.numpy import load_file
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

def run():
    return simulate({"w": np.zeros(4, "f4")}, train=train, sites=3, rounds=2, workers=1)

run()
"""


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path, IPYTHONDIR=str(tmp_path / "ipython"))


@pytest.fixture
def kernel(desk):
    file = desk.folder / "kernel.json"
    manager = KernelManager(connection_file=str(file), ip="127.0.0.1")
    # Without the user's kernels, the default one is this interpreter.
    manager.kernel_spec_manager = KernelSpecManager(kernel_dirs=[])
    with (desk.folder / "output").open("w") as output:
        manager.start_kernel(cwd=desk.folder, env=desk.environment, stdout=output, stderr=output)
    client = manager.client()
    client.start_channels(hb=False)
    try:
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
        # jupyter_client sets a loop for its blocking calls, and leaves it open.
        asyncio.get_event_loop().close()
        asyncio.set_event_loop(None)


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
