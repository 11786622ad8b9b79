"""Run unedited scripts with ``examples/flower_scripts``, and compare them with Flower's own loop."""

import json
import re
import shlex
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

HERE = Path(__file__).parent
EXAMPLE = HERE.parents[3] / "examples/flower_scripts"
OUTPUTS = shutil.ignore_patterns("trial", "simulated", "*.npz", "*.json")
pytestmark = pytest.mark.framework

NUMPY_CLIENT = """
import pickle

from client import Regression
from flwr.client import start_numpy_client
from hospital import options


class Pickling(Regression):
    def fit(self, parameters, config):
        from hospital.options import PARTITION

        assert PARTITION == options.PARTITION
        pickle.dumps(self)
        return super().fit(parameters, config)


try:
    start_numpy_client(server_address="127.0.0.1:8080", client=Pickling(options.PARTITION))
except Exception:
    print("no connection")
"""

TEXT_PARTITION = """
import flwr as fl
from client import Regression
from server import CONFIG, create_strategy, save


def client_fn(context):
    assert context.node_config["num-partitions"] == "3"
    return Regression(["0", "1", "2"].index(context.node_config["partition-id"])).to_client()


save(
    fl.simulation.start_simulation(
        client_fn=client_fn, num_clients=3, config=CONFIG, strategy=create_strategy()
    )
)
"""

# What @hydra.main does around a function: it takes the process's only slot, and may change folder.
WITH_HYDRA = """
import os, runpy, sys, types

slot = types.SimpleNamespace(hydra=None)
module = types.ModuleType("hydra.core.global_hydra")
module.GlobalHydra = types.SimpleNamespace(instance=lambda: slot)
slot = sys.modules.setdefault(module.__name__, module).GlobalHydra.instance()
assert slot.hydra is None, "GlobalHydra is already initialized"
slot.hydra = script = os.path.abspath(sys.argv.pop(1))
before = os.getcwd()
os.makedirs("outputs", exist_ok=True)
os.chdir("outputs")
try:
    runpy.run_path(script, run_name="__main__")
    assert slot.hydra == script
finally:
    slot.hydra = None
    os.chdir(before)
"""


@pytest.fixture
def project(tmp_path):
    return shutil.copytree(EXAMPLE, tmp_path / "app", ignore=OUTPUTS) / "project"


@pytest.fixture
def simulate(python, project):
    return partial(python.run, project, "-m", "gradsharding", "simulate", "--flower", "..")


@pytest.fixture
def assert_agrees_with_flower(python, project, tmp_path):
    reference = shutil.copytree(project, tmp_path / "on-flower")

    def check(kind):
        python.run(reference, HERE / "programs/scripts_on_flower.py", kind)
        ours = saved_in(project)
        flowers = saved_in(reference)
        assert ours.keys() == flowers.keys()
        for name in flowers:
            np.testing.assert_allclose(ours[name], flowers[name], rtol=1e-9, err_msg=name)

    return check


def saved_in(folder):
    saved = json.loads((folder / "history.json").read_text())
    for name in ("round-1", "round-2", "round-3"):
        with np.load(folder / f"{name}.npz") as arrays:
            saved[name] = arrays["arr_0"]
    return saved


@pytest.mark.parametrize(("position", "kind"), [(0, "server"), (1, "simulation")])
def test_readme_command_agrees_with_flower(simulate, assert_agrees_with_flower, position, kind):
    readme = (EXAMPLE / "README.md").read_text()
    options = re.findall(r"gradsharding simulate --flower \.\. (.*)", readme)[position]
    simulate(*shlex.split(options))
    assert_agrees_with_flower(kind)


def test_sites_in_one_worker_have_their_own_modules(simulate, project, assert_agrees_with_flower):
    package = project / "hospital"
    package.mkdir()
    (package / "options.py").write_text("import sys\nPARTITION = int(sys.argv[1]) - 1\n")
    (package / "main.py").write_text(NUMPY_CLIENT)
    config = "client='-m hospital.main {partition-id+1}'"
    simulate("--sites", "3", "--max-trainers", "1", "--run-config", config)
    assert_agrees_with_flower("server")


def test_simulation_gets_its_partition_as_text(simulate, project, assert_agrees_with_flower):
    (project / "texts.py").write_text(TEXT_PARTITION)
    simulate("--sites", "3", "--max-trainers", "1", "--run-config", "simulation='texts.py'")
    assert_agrees_with_flower("simulation")


def test_server_and_client_may_both_use_hydra(simulate, project):
    (project / "main.py").write_text(WITH_HYDRA)
    config = "server='main.py server.py' client='main.py client.py {partition-id}'"
    simulate("--sites", "3", "--max-trainers", "1", "--run-config", config)
    assert (project / "outputs/history.json").exists()


@pytest.mark.parametrize(
    "call",
    [
        "server.start_server(config={'num_rounds': 3})",
        "server.start_server('127.0.0.1:8080')",
        "simulation.start_simulation(client_fn=print, num_clients=2, num_rounds=3)",
    ],
)
def test_script_for_flower_0_is_rejected(simulate, project, call):
    (project / "server.py").write_text(f"import flwr.simulation\nflwr.{call}")
    output = simulate("--sites", "2", status=2)
    assert "too old" in " ".join(output.split())
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("config", "advice"),
    [
        ("simulation='simulation.py'", "--sites 3"),
        ("simulation='server.py'", "as server"),
        ("server='simulation.py'", "as simulation"),
        ("server='client.py 0'", "as client"),
        ("client='python client.py'", "'python client.py'"),
    ],
)
def test_wrong_command_is_rejected(simulate, config, advice):
    output = simulate("--sites", "2", "--run-config", config, status=2)
    assert advice in " ".join(output.split())


@pytest.mark.xdist_group("seaweedfs")
def test_invited_sites_agree_with_flower(python, project, seaweedfs):
    bucket = seaweedfs.create_bucket("flower-scripts")
    store = {
        "AWS_ENDPOINT_URL": seaweedfs.endpoint,
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
    }
    coordinator = partial(python.run, project, "-m", "gradsharding", **store)
    np.savez(project / "model.npz", np.zeros(4))
    options = ("--flower", "..", "--members", "a,b,c", "--method", "FedAvg")
    printed = coordinator("init", "model.npz", f"s3://{bucket.name}/study/", *options)
    coordinator("invite", "series.yaml", "--all")
    joins = re.findall(r"(?m)^gradsharding join.*", printed)
    sites = [python.start(project, "-m", *shlex.split(join)) for join in joins]
    runner = python.start(project, "-m", "gradsharding", "run", "series.yaml", **store)
    for process in (*sites, runner):
        python.finish(process)

    python.run(project, HERE / "programs/scripts_on_flower.py")
    final = load_file(project / "a/model.safetensors")
    np.testing.assert_allclose(final["0"], saved_in(project)["round-3"], rtol=1e-9)
