"""A pytest plugin that fails a test if it tries to contact another machine.

It covers the test's process and the Python processes that inherit its environment. A test that
replaces PYTHONPATH builds it with ``guarded_path``. A download that a test intends goes inside
``support.environment.callers_proxy``.
"""

import os
import tempfile
from pathlib import Path

import pytest
from support.address_guard import sitecustomize

REFUSED_HOSTS = "TESTS_REFUSED_HOSTS"
# Such a store comes with addresses that we cannot list: its pods, gateways and identity provider.
GIVEN_STORES = (
    "DISTRIBUTED_MINIO_ADDRESS",
    "GATEWAYS_STORE",
    "MINIO_ENDPOINT",
    "S3_CONTRACT_ENDPOINT",
    "S3_ENDPOINT",
)


def guarded_path(*folders):
    """Return a PYTHONPATH of these folders, with which a child process still loads the guard."""
    guard = Path(sitecustomize.__file__).parent
    return os.pathsep.join(str(folder) for folder in (*folders, guard) if folder)


class AddressCheck:
    """Applies the rule to all tests but those under ``cluster_folders``, which are given a cluster."""

    def __init__(self, cluster_folders):
        self._cluster_folders = cluster_folders
        self._has_given_store = any(os.environ.get(name) for name in GIVEN_STORES)

    def pytest_sessionstart(self, session):
        folder = tempfile.TemporaryDirectory(prefix="refused-hosts-")
        session.config.add_cleanup(folder.cleanup)
        self._log = Path(folder.name, "hosts")
        os.environ["PYTHONPATH"] = guarded_path(os.environ.get("PYTHONPATH"))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item):
        has_cluster = any(item.path.is_relative_to(folder) for folder in self._cluster_folders)
        is_exempt = has_cluster or self._has_given_store
        os.environ[REFUSED_HOSTS] = "" if is_exempt else str(self._log)
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self):
        result = yield
        # Only now, because the code under test takes the guard's error for an unreachable host.
        if self._log.exists():
            hosts = sorted(set(self._log.read_text("utf-8").split()))
            self._log.unlink()
            advice = "Start a server on 127.0.0.1, or pass in a resolver."
            pytest.fail(f"The test tried to contact {', '.join(hosts)}. {advice}", pytrace=False)
        return result
