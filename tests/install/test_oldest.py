"""Install into an environment with the oldest libraries that we allow, and repeat tests there."""

import os
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from support.address_check import guarded_path
from support.doc_pages import ROOT
from support.install_commands import RECIPES

pytestmark = pytest.mark.skipif(sys.version_info >= (3, 13), reason="NumPy 1.26 has no wheels")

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


def minimum_versions():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + project["optional-dependencies"]["cli"]
    return {
        requirement.name: bound.version
        for requirement in map(Requirement, lines)
        for bound in requirement.specifier
        if bound.operator == ">="
    }


@pytest.fixture
def oldest(install):
    pins = " ".join(f"{name}=={version}.*" for name, version in minimum_versions().items())
    # The tests import ml_dtypes, whose locked version needs NumPy 2.
    return install(f"{pins} ml-dtypes", *RECIPES["join"])


def test_install_keeps_old_numpy_and_typer(oldest):
    output = oldest.python("import numpy, typer; print(numpy.__version__, typer.__version__)")
    assert output.split() == ["1.26.4", "0.20.1"]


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
    """NumPy 2 changed how scalars are promoted, which could change an encoding's bits."""
    (packages,) = oldest.bin.parent.glob("lib/python*/site-packages")
    variables = os.environ | {"PYTHONPATH": guarded_path(packages)}
    # This Typer imports names that Click has deprecated since.
    run = [sys.executable, "-m", "pytest", "-W", "ignore:'click.:DeprecationWarning", *tests]
    subprocess.run(run, cwd=ROOT, env=variables, check=True)
