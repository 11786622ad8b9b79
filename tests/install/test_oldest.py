"""Install into an environment with the oldest libraries that we allow, and repeat tests there."""

import os
import subprocess
import sys

import pytest
from support.address_check import guarded_path
from support.doc_pages import ROOT
from support.install_commands import RECIPES
from support.oldest_libraries import minimum_versions

pytestmark = pytest.mark.skipif(sys.version_info >= (3, 15), reason="NumPy 2.3 has no wheels")

ESSENTIAL = [
    "tests/golden/test_bits.py",
    "tests/unit/cli/test_options.py",
    "tests/unit/site/model_files/test_compressing.py",
    "tests/unit/site/model_files/test_masking.py",
    "tests/unit/site/frameworks/test_numpy.py",
    "tests/unit/reducer/kernels/test_client_kernels.py",
    "tests/unit/reducer/kernels/test_sign_kernels.py",
]
BROAD = ["tests/unit/cli", "tests/unit/site", "tests/unit/reducer", "tests/unit/tools/verification"]


@pytest.fixture
def oldest(install):
    pins = " ".join(f"{name}=={version}.*" for name, version in minimum_versions().items())
    return install(pins, *RECIPES["join"])


def test_install_keeps_old_numpy_and_typer(oldest):
    output = oldest.python("import numpy, typer; print(numpy.__version__, typer.__version__)")
    assert output.split() == ["2.3.2", "0.20.1"]


def test_commands_show_help_and_usage_errors(oldest):
    assert "--exec" in oldest.shell("gradsharding join --help")
    output = oldest.shell("gradsharding join --unknown --json || echo status $?")
    assert "InvalidUsage" in output
    assert "status 2" in output


@pytest.mark.parametrize(
    "tests",
    [
        pytest.param(ESSENTIAL, id="essential"),
        # Thousands of tests in one process exceed the default limit on a busy machine.
        pytest.param(BROAD, id="broad", marks=[pytest.mark.framework, pytest.mark.timeout(1800)]),
    ],
)
def test_results_are_the_same(oldest, tests):
    """Another release of NumPy could round differently, and so change an encoding's bits."""
    (packages,) = oldest.bin.parent.glob("lib/python*/site-packages")
    variables = os.environ | {"PYTHONPATH": guarded_path(packages)}
    # This Typer imports names that Click has deprecated since.
    run = [sys.executable, "-m", "pytest", "-W", "ignore:'click.:DeprecationWarning", *tests]
    subprocess.run(run, cwd=ROOT, env=variables, check=True)
