"""Tests here also run under sanitizers and on arm64, with only numpy, pytest and hypothesis."""

import sys

import pytest

from gradsharding_reducer import kernels


@pytest.fixture(autouse=True)
def native_kernels(monkeypatch):
    """Select the native kernels. Without them, a test would compare numpy with itself."""
    if sys.platform != "linux":
        pytest.skip("the kernels are built for Linux")
    monkeypatch.delenv(kernels.VARIABLE, raising=False)
    if kernels.library() is None:
        pytest.fail("The kernels are missing or stale. Run python reducer_image/kernels/build.py.")
