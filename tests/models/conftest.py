"""Train real models, aggregate them, load the result with the model's own library, and run it.

``make models`` runs this directory with the packages of ``.venv-torch`` on ``PYTHONPATH``, so one
process has PyTorch, pytest and the SDK. ``make torch-oldest`` runs the MONAI example likewise.
Other targets cannot import PyTorch and collect nothing here.
Pretrained models come from the Hugging Face Hub on first use.
"""

import os
import sys
from importlib.util import find_spec

import pytest
from support.environment import callers_proxy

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


@pytest.fixture(scope="module", autouse=True)
def _hub_access():
    with callers_proxy():
        yield


@pytest.fixture(scope="module")
def server(seaweedfs, request, tmp_path_factory):
    """An aggregation server with a bucket for this test module."""
    from models.server import Server

    name = request.path.stem.replace("_", "-")
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
        environment.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
        environment.setenv("GRADSHARDING_NOISE_SECRET", "0123456789abcdef" * 4)
        environment.delenv("AWS_SESSION_TOKEN", raising=False)
        yield Server(
            seaweedfs.endpoint, seaweedfs.create_bucket(name), tmp_path_factory.mktemp(name)
        )
    seaweedfs.remove_bucket(name)
