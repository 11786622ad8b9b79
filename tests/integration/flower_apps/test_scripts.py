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
EXAMPLE = HERE.parents[2] / "examples/flower_scripts"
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
