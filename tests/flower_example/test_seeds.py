"""A trial keeps an app's own seed of PyTorch, and says what its seeding means for Opacus."""

import os
import shutil
import subprocess
import sys

import pytest
from support.flower_example import APP, PATIENCE, app_variables, needs_frameworks

pytestmark = [pytest.mark.framework, needs_frameworks, pytest.mark.timeout(PATIENCE)]


RECORDS_DRAW = """
import torch
from flwr.clientapp import ClientApp

torch.manual_seed(7)
torch.rand(3)
call = ClientApp.__call__


def recording(*arguments, **options):
    with open("draws", "a") as file:
        print(torch.randperm(20).tolist(), file=file)
    return call(*arguments, **options)


ClientApp.__call__ = recording
"""


def test_every_call_starts_from_the_state_after_the_import(tmp_path):
    assert "Opacus" not in simulate(tmp_path, RECORDS_DRAW)
    first, *others = next(tmp_path.rglob("draws")).read_text().splitlines()
    assert set(others) == {first}


def test_trial_warns_of_seeded_noise(tmp_path):
    assert simulate(tmp_path, "import opacus, torch; torch.rand(1)").count("Opacus") == 1


def simulate(tmp_path, at_import):
    app = shutil.copytree(APP, tmp_path / "app")
    with (app / "flower_digits/client_app.py").open("a") as code:
        code.write(at_import)
    command = sys.executable, "-m", "gradsharding", "simulate", "--flower", "app"
    done = subprocess.run(
        [*command, "--sites", "2", "--rounds", "1", "--max-trainers", "1"],
        cwd=tmp_path,
        env=os.environ | app_variables(),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr
