import os
from dataclasses import replace

import pytest
from support.garbage import collected
from support.operators import FAST, World


@pytest.fixture
def eager(world):
    """Write counters and messages without throttling."""
    world.timing = replace(FAST, counters=0.0)


@pytest.fixture
def world(monkeypatch, tmp_path):
    # The mock API speaks plain HTTP, but each of its clients would parse the system's certificates.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    with collected():
        world = World(monkeypatch, tmp_path)
        yield world
        world.close()
