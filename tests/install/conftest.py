"""Install as the manual says, without our locks, and make each page's first requests.

These tests download packages, so only ``make install-test`` and ``install-test-large`` collect them.
"""

import os
import subprocess
import sys
import uuid
from contextlib import contextmanager
from functools import cache

import pytest
from install.environments import Environment, uv
from support.doc_pages import ROOT

from gradsharding.cli import main

if not os.environ.get("TESTS_INSTALL"):
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    uv("build", "--wheel", "--no-build-isolation", "--python", sys.executable, "-o", folder, ROOT)
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="session")
def install(wheel, tmp_path_factory):
    """Return a function that runs install commands in an empty environment, once for all tests."""

    @cache
    def create(*commands):
        folder = tmp_path_factory.mktemp("environment")
        uv("venv", "--no-project", "--python", sys.executable, folder)
        environment = Environment(folder, wheel)
        for arguments in commands:
            environment.install(arguments)
        return environment

    return create


@pytest.fixture(scope="session")
def store(seaweedfs):
    seaweedfs.create_bucket("federation")
    return seaweedfs


@pytest.fixture(autouse=True)
def _readers_shell(store, tmp_path, monkeypatch):
    """Work in an empty folder, with the variables of a store."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", store.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", store.secret_key)
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    monkeypatch.setenv("USE_HUB_KERNELS", "NO")


@pytest.fixture
def series(monkeypatch):
    """Return a context that invites one site, and expects it to finish a series of one round."""

    @contextmanager
    def running(model, member="north", coordinator=None):
        coordinator = coordinator or Environment(sys.prefix)
        prefix = f"s3://federation/{uuid.uuid4().hex}/"
        assert main(["init", model, prefix, "--members", member, "--rounds", "1"]) == 0
        assert main(["invite", "series.yaml", member, "-o", f"{member}.json"]) == 0
        monkeypatch.setenv("GRADSHARDING_INVITATION", f"{member}.json")
        with subprocess.Popen([coordinator.bin / "gradsharding", "run", "series.yaml"]) as run:
            try:
                yield
                assert run.wait() == 0
            finally:
                run.terminate()

    return running
