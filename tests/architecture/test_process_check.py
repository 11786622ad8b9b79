"""The plugin that keeps stores and commands out of the quick tests."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.address_check import guarded_path
from support.process_check import ProcessCheck

CONFTEST = """
from pathlib import Path
from support.process_check import ProcessCheck

def pytest_configure(config):
    config.pluginmanager.register(ProcessCheck([Path(__file__).with_name("unit")]))
"""
TESTS = """
import subprocess
import pytest

@pytest.fixture(scope="session")
def seaweedfs():
    pass

def test_shared_store(seaweedfs):
    pass

def test_own_store():
    subprocess.run(["true", "store/embedded/supervisor.py"])

def test_module():
    subprocess.run(["true", "-m", "gradsharding", "run"])

def test_script():
    subprocess.run("true .venv/bin/gradsharding run", shell=True)

def test_program():
    subprocess.run(["true", "-c", "from gradsharding.cli import main"])

def test_other_process():
    subprocess.run(["true", "-c", "import gradsharding.client"])
"""


def test_only_quick_tests_fail_for_a_store_or_a_command(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for folder in ("integration", "unit"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / f"test_{folder}.py").write_text(TESTS)
    settings = {
        "PYTHONPATH": guarded_path(Path(__file__).parents[1]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=tmp_path,
        env=os.environ | settings,
        capture_output=True,
        text=True,
        check=False,
    )
    failed = re.findall(r"(?m)^ERROR (\w+)/\S+::test_(\w+)", done.stdout)
    names = ["shared_store", "own_store", "module", "script", "program"]
    assert failed == [("unit", name) for name in names], done.stdout


def test_check_is_active(pytestconfig):
    plugins = pytestconfig.pluginmanager.get_plugins()
    assert any(isinstance(plugin, ProcessCheck) for plugin in plugins)
