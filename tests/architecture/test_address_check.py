"""The plugin that keeps tests on this machine. Only mocks receive the outside addresses."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.address_check import GIVEN_STORES, REFUSED_HOSTS, AddressCheck
from support.address_guard.sitecustomize import guard_connect

CONFTEST = """
from pathlib import Path
from support.address_check import AddressCheck

def pytest_configure(config):
    config.pluginmanager.register(AddressCheck([Path(__file__).with_name("e2e")]))
"""
TESTS = """
import contextlib, os, subprocess, sys
from unittest.mock import Mock
from support.address_check import guarded_path
from support.address_guard.sitecustomize import guard_lookup
from support.environment import callers_proxy

look_up = guard_lookup(Mock())

def test_swallowed():
    with contextlib.suppress(OSError):
        look_up("store.invalid", 443)

def test_local():
    look_up("localhost", 443)

def test_download():
    with callers_proxy():
        look_up("store.invalid", 443)

def test_child():
    code = "import sys; sys.modules['sitecustomize'].check('store.invalid')"
    subprocess.run([sys.executable, "-c", code])

def test_own_path(tmp_path):
    code = "import sys; sys.modules['sitecustomize'].check('store.invalid')"
    environment = os.environ | {"PYTHONPATH": guarded_path(tmp_path)}
    subprocess.run([sys.executable, "-c", code], env=environment)
"""


def test_unintended_contact_fails_the_test(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for folder in ("e2e", "unit"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / f"test_{folder}.py").write_text(TESTS)
    settings = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=tmp_path,
        env=os.environ | settings | dict.fromkeys(GIVEN_STORES, ""),
        capture_output=True,
        text=True,
        check=False,
    )
    failed = re.findall(r"(?m)^(?:ERROR|FAILED) (\w+)/\S+::test_(\w+)", done.stdout)
    assert failed == [("unit", "swallowed"), ("unit", "child"), ("unit", "own_path")], done.stdout


@pytest.mark.parametrize("host", ["192.0.2.1", "2001:db8::1", "store.invalid", "127.invalid"])
def test_outside_connection_is_never_attempted(host, monkeypatch, tmp_path):
    monkeypatch.setenv(REFUSED_HOSTS, str(tmp_path / "hosts"))
    connect = Mock()
    with pytest.raises(PermissionError, match=host):
        guard_connect(connect)(Mock(family=socket.AF_INET), (host, 443))
    connect.assert_not_called()


def test_check_is_active(pytestconfig):
    plugins = pytestconfig.pluginmanager.get_plugins()
    assert any(isinstance(plugin, AddressCheck) for plugin in plugins)
    assert socket.socket.connect.__qualname__.startswith("guard_connect")
    assert socket.getaddrinfo.__qualname__.startswith("guard_lookup")
