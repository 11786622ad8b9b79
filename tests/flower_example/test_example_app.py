"""Run ``examples/flower_digits`` unchanged, on Flower's deployment runtime and on ours.

Every process of the app imports PyTorch, so each test covers several features.
``tests/e2e/test_flower_app.py`` runs the app on a cluster.
"""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from support.e2e.waiting import wait_for
from support.flower_deployment import Deployment
from support.flower_example import (
    APP,
    MEMBERS,
    PATIENCE,
    ROOT,
    Study,
    app_variables,
    assert_learned,
    needs_frameworks,
)
from support.tutorials import run_page

from gradsharding.client import load

pytestmark = [pytest.mark.framework, needs_frameworks, pytest.mark.timeout(2 * PATIENCE)]

GUIDE = "docs/guides/flower.md"
COMPARE_MODELS = """
import torch

ours = torch.load("final_model.pt")
theirs = torch.load("flower/final_model.pt")
assert list(ours) == list(theirs)
# Flower turns BatchNorm's counters into floats.
torch.testing.assert_close(ours, theirs, rtol=1e-6, atol=1e-7, check_dtype=False)
"""


@pytest.fixture
def frameworks(monkeypatch):
    for name, value in app_variables().items():
        monkeypatch.setenv(name, value)


def simulate(folder, *options):
    command = sys.executable, "-m", "gradsharding", "simulate", "--flower", APP
    subprocess.run([*command, *options], cwd=folder, check=True)
    return json.loads((folder / "trial/report.json").read_text())


def test_guide_gives_one_model_in_a_trial_and_with_invited_sites(frameworks, tmp_path):
    shutil.copytree(APP, tmp_path / "app")
    output = run_page(GUIDE, tmp_path)

    for block in re.findall(r"(?ms)^```text\n(.*?)^```", (ROOT / GUIDE).read_text()):
        for line in block.splitlines():
            assert line.removesuffix("...") in output
    simulated = load(tmp_path / "trial/model/model.safetensors")
    federated = load(tmp_path / "final/model.safetensors")
    assert simulated.keys() == federated.keys()
    for name, tensor in simulated.items():
        assert tensor.tobytes() == federated[name].tobytes(), name


@pytest.mark.skipif(sys.platform != "linux", reason="its processes are found in /proc")
def test_first_round_agrees_with_flowers_deployment(frameworks, tmp_path):
    one_round = "--run-config=num-server-rounds=1"
    folder = tmp_path / "flower"
    folder.mkdir()
    with Deployment(folder, os.environ) as deployment:
        done = deployment.run(APP, one_round)
        assert (folder / "final_model.pt").exists(), f"{done}\n{deployment.logs()}"
    assert "aggregate_evaluate: Received 2 results" in done.stdout

    simulate(tmp_path, "--sites=2", "--max-trainers=1", one_round)

    subprocess.run([sys.executable, "-c", COMPARE_MODELS], cwd=tmp_path, check=True)


def test_secure_trial_learns(frameworks, tmp_path):
    report = simulate(tmp_path, "--sites=3", "--secure")

    assert_learned(report, ["site-0", "site-1", "site-2"])
    assert all(row["secure"] for row in report["rounds"])


def test_compressed_series_outlives_a_killed_site_and_coordinator(seaweedfs, tmp_path):
    bucket = seaweedfs.create_bucket("flower-example")
    keys = seaweedfs.access_key, seaweedfs.secret_key
    with Study(tmp_path, seaweedfs.endpoint, keys) as study:
        study.init_and_invite(bucket.name, "--compression=Int8")
        coordinator = study.start_coordinator()
        north = study.start_site("north")
        south = study.start_site("south")
        update = "digits/2/updates/north.safetensors"
        wait_for("north's second update", lambda: bucket.stat(update), PATIENCE, every=0.02)
        for process in (north, coordinator):
            process.kill()
            process.wait()

        study.finish(study.start_coordinator(), study.start_site("north"), south)
        report = study.report()

    assert_learned(report, MEMBERS)
    traffic = report["rounds"][-1]["bytes_per_client"]
    assert traffic["upload"] < traffic["model"] / 3
