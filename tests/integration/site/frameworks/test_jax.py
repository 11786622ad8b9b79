"""Test ``gradsharding.jax`` in a separate JAX environment.

``make jax`` creates the environment and runs these tests. Without it they are skipped.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from support.address_check import guarded_path

ROOT = Path(__file__).parents[4]


@pytest.mark.framework
@pytest.mark.skipif(not (ROOT / ".venv-jax/ready").exists(), reason="no JAX here: make jax")
@pytest.mark.timeout(900)
def test_all_cases(tmp_path):
    program = Path(__file__).with_name("jax_cases.py")
    done = subprocess.run(
        [ROOT / ".venv-jax/bin/python", program, tmp_path],
        capture_output=True,
        text=True,
        timeout=880,
        env={
            **os.environ,
            "PYTHONPATH": guarded_path(ROOT / "operator", ROOT / "reducer_image"),
        },
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == re.findall(
        r"^def (case_\w+)", program.read_text(), re.MULTILINE
    )
