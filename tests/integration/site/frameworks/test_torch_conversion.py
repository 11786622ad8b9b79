"""Upload PyTorch checkpoints from the separate environment that ``make torch`` creates."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from support.address_check import guarded_path

ROOT = Path(__file__).parents[4]
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(
        not (ROOT / ".venv-torch/ready").exists(), reason="no PyTorch here: make torch"
    ),
]


def test_all_cases(seaweedfs, tmp_path):
    seaweedfs.create_bucket("conversion")
    program = Path(__file__).with_name("torch_conversion_cases.py")
    (tmp_path / "scratch").mkdir()
    done = subprocess.run(
        [ROOT / ".venv-torch/bin/python", program, tmp_path, seaweedfs.endpoint],
        capture_output=True,
        text=True,
        timeout=580,
        env={
            **os.environ,
            "PYTHONPATH": guarded_path(ROOT / "operator", ROOT / "reducer_image"),
            "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
            "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
            "TMPDIR": str(tmp_path / "scratch"),
        },
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == re.findall(r"^def (case_\w+)", program.read_text(), re.M)
    assert list((tmp_path / "scratch").glob("gradsharding-*")) == []
