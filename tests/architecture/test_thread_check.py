"""The plugin that fails a test if it leaves a thread running."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.address_check import guarded_path
from support.thread_check import ThreadCheck

CONFTEST = """
from support.thread_check import ThreadCheck

def pytest_configure(config):
    config.pluginmanager.register(ThreadCheck(grace_seconds=0.05))
"""
LIBRARY = """
import threading

def use():
    threading.Thread(target=threading.Event().wait, daemon=True).start()
"""
TESTS = """
import threading
from concurrent.futures import ThreadPoolExecutor

import library
import pytest

pools = []

def leak():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

@pytest.fixture
def leaking():
    leak()

@pytest.fixture(scope="session")
def server():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        yield pool

def test_leaks_directly():
    leak()

def test_leaks_in_fixture(leaking):
    pass

def test_leaks_in_another_thread():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(leak)

def test_leaks_a_pool():
    pools.append(ThreadPoolExecutor(1))
    pools[0].submit(int)

def test_leaks_after_asking_for_a_wider_fixture(request):
    request.getfixturevalue("server")
    leak()

def test_wider_fixture_starts_a_handler(server):
    server.submit(leak).result()

def test_library_starts_a_thread():
    library.use()
"""


def test_only_the_tests_that_own_a_running_thread_fail(tmp_path):
    libraries = tmp_path / "site-packages"
    libraries.mkdir()
    (libraries / "library.py").write_text(LIBRARY)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_sample.py").write_text(TESTS)
    environment = os.environ | {
        "PYTHONPATH": guarded_path(Path(__file__).parents[1], libraries),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": "--color=no",
    }
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "test_sample.py"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    failed = re.findall(r"^ERROR test_sample.py::(\w+)", done.stdout, re.MULTILINE)
    assert failed == re.findall(r"def (test_leaks\w+)", TESTS), done.stdout
    assert f"forgotten, started at {tmp_path / 'test_sample.py'}:11" in done.stdout


def test_the_check_applies_to_this_suite(pytestconfig):
    plugins = pytestconfig.pluginmanager.get_plugins()
    assert any(isinstance(plugin, ThreadCheck) for plugin in plugins)
