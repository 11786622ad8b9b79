"""A trial says what its seeding means for a Flower app that uses PyTorch and Opacus."""

import os
import shutil
import subprocess
import sys

import pytest
from support.flower_example import APP, PATIENCE, app_variables, needs_frameworks

pytestmark = [pytest.mark.framework, needs_frameworks, pytest.mark.timeout(PATIENCE)]


@pytest.mark.parametrize(
    ("at_import", "expected", "unexpected"),
    [
        ("import torch; torch.manual_seed(7)", "seeds torch when", "Opacus"),
        ("import opacus, torch; torch.rand(1)", "Opacus", "app seeds"),
    ],
)
def test_trial_warns_of_its_seed(tmp_path, at_import, expected, unexpected):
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
    assert done.stderr.count(expected) == 1
    assert unexpected not in done.stderr
