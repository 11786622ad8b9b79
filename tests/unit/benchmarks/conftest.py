"""Make the benchmark packages importable, and share one store between the tests that need it."""

import sys
from pathlib import Path

import pytest

# Appended, so that launchers such as ``methods.py`` cannot shadow other modules.
sys.path.append(str(Path(__file__).parents[3] / "benchmarks"))


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    """A running store and capped functions. Mark its tests with ``xdist_group("benchmarks")``.

    The scope is the module, so that neither the store nor the functions' cgroup outlives its tests.
    """
    from harness.backend import local_backend
    from harness.functions import Functions

    if sys.platform != "linux":
        pytest.skip("needs Linux memory cgroups")
    try:
        with Functions():
            pass
    except SystemExit:
        pytest.skip("no permission to create memory cgroups")
    with local_backend(tmp_path_factory.mktemp("benchmarks")) as running:
        yield running
