"""Train tiny models with ``gradsharding.training``, in real series on a real store.

``make training`` runs this directory with the packages of ``.venv-torch`` on ``PYTHONPATH``, and
``make torch-oldest`` with older ones. Other targets cannot import PyTorch and collect nothing here.

Importing PyTorch takes seconds, so a site of one process runs as a thread of the test, and each
start of ``torchrun`` serves many checks.
"""

import os
import sys
from contextlib import ExitStack
from importlib.util import find_spec

import pytest

if find_spec("torch") is None:
    collect_ignore_glob = ["*.py"]
else:
    # transformers, and bitsandbytes on some CPUs, would download and run kernels from the Hub.
    os.environ["USE_HUB_KERNELS"] = "NO"
    sys.modules["kernels"] = None


@pytest.fixture(scope="session", autouse=True)
def _single_thread():
    """Make training independent of the number of cores."""
    import torch

    torch.set_num_threads(1)


def _series_starter(store, tmp_path_factory):
    from training.live_series import LiveSeries

    with ExitStack() as stack:

        def start(*arguments, **options):
            folder = tmp_path_factory.mktemp("series")
            return stack.enter_context(LiveSeries(store, folder, *arguments, **options))

        yield start


@pytest.fixture
def start_series(seaweedfs, tmp_path_factory):
    """Start a ``LiveSeries`` that stops with the test: ``start_series(model, ["a", "b"], 3)``."""
    yield from _series_starter(seaweedfs, tmp_path_factory)


@pytest.fixture(scope="module")
def start_module_series(seaweedfs, tmp_path_factory):
    """Like ``start_series``, for a fixture that a module's tests share."""
    yield from _series_starter(seaweedfs, tmp_path_factory)
