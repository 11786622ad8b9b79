"""A site's warning about a pattern of ``save_update`` reaches the user of a trial."""

import subprocess
import sys

import numpy as np
import pytest
from support.trial_scripts import run_script

from gradsharding.numpy import save_update

pytestmark = pytest.mark.server

FUNCTION = """
from gradsharding.numpy import save_update

def train(weights, site):
    save_update(weights, site.directory / "own.safetensors", num_examples=1, exclude="haed.*")
    return {"w": weights["w"] + 1}, 1
"""

COMMAND = """
import os
from gradsharding.client import load
from gradsharding.numpy import save_update

weights = {"w": load(os.environ["GRADSHARDING_MODEL"])["w"] + 1}
save_update(weights, os.environ["GRADSHARDING_UPDATE"], num_examples=1, exclude="haed.*")
"""


def assert_one_warning(done):
    assert done.returncode == 0, done.stderr
    assert (done.stdout + done.stderr).count("'haed.*'") == 1


@pytest.mark.parametrize("workers", [0, 2])
def test_warning_of_a_function_shows_once(tmp_path, workers):
    assert_one_warning(run_script(FUNCTION, tmp_path, workers))


def test_warning_of_a_command_shows_once(tmp_path):
    (tmp_path / "trainer.py").write_text(COMMAND)
    save_update({"w": np.ones(1)}, tmp_path / "initial.safetensors", num_examples=None)
    options = ["--sites", "2", "--rounds", "2", "--exec", f"{sys.executable} trainer.py"]
    command = [sys.executable, "-m", "gradsharding", "simulate", "initial.safetensors", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert_one_warning(done)
