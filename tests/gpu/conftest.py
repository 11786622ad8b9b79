"""What sites and trials must do on a GPU. No test needs an S3 server.

``make gpu`` runs all of them with CUDA. ``make training`` runs those that also show a fault on a CPU.
Other targets cannot import PyTorch and collect nothing here.
"""

import os
from importlib.util import find_spec

import pytest

DEVICE = os.environ.get("TESTS_DEVICE", "cpu")

if DEVICE == "cpu":
    collect_ignore_glob = ["test_cuda_*.py"] if find_spec("torch") else ["*.py"]


@pytest.fixture
def device():
    return DEVICE


@pytest.fixture
def desk(tmp_path):
    from support.trials import Desk

    desk = Desk(tmp_path)
    yield desk
    desk.close()
