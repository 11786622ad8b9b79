"""Fixtures and hooks shared by all test directories."""

import atexit
import gc
import os
import random
import signal
import ssl
import uuid
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from support.address_check import AddressCheck
from support.environment import isolate
from support.process_check import ProcessCheck
from support.thread_check import ThreadCheck

QUICK_FOLDERS = ("architecture", "docs", "fuzz", "golden", "protocol", "simulation", "unit")
CLUSTER_FOLDERS = ("crd", "e2e", "nodes")

isolate()
# boto3 would otherwise query the instance metadata service when a test has no credentials.
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
# Otherwise every process that imports NumPy starts threads that spin.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# The system's bundle is trusted anyway, and every client would parse it twice, even for plain HTTP.
if os.environ.get("AWS_CA_BUNDLE", "") == ssl.get_default_verify_paths().cafile:
    del os.environ["AWS_CA_BUNDLE"]
# A script's background jobs inherit an ignored SIGINT, so tests of Ctrl-C would interrupt nothing.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser):
    """Add options here, because pytest loads only the top conftest.py before parsing arguments."""
    parser.addoption(
        "--update-golden",
        action="store_true",
        help="write the files of tests/golden/stored anew; read their diff",
    )


def pytest_configure(config):
    config.pluginmanager.register(ThreadCheck())
    quick = [Path(__file__).with_name(name) for name in QUICK_FOLDERS]
    config.pluginmanager.register(ProcessCheck(quick))
    on_cluster = [Path(__file__).with_name(name) for name in CLUSTER_FOLDERS]
    config.pluginmanager.register(AddressCheck(on_cluster))
    # A false alarm on Python 3.14: Hypothesis cannot see references from frozen objects.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the collected tests and imported modules out of every garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()
        # Let the interpreter free them at exit, where extension modules would report leaks.
        atexit.register(gc.unfreeze)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let each worker import the files in its own order, so that it finds most of them compiled.

    In a fresh clone, workers would otherwise all compile the same file at the same time.
    """
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and isinstance(collector, pytest.Directory):
        random.Random(worker["workerid"]).shuffle(report.result)
    return report


@pytest.fixture(scope="session", autouse=True)
def user_state(tmp_path_factory):
    """Keep the records that sites write out of the developer's home folder."""
    folder = tmp_path_factory.mktemp("user-state")
    os.environ["XDG_STATE_HOME"] = str(folder)
    return folder


@pytest.fixture(autouse=True)
def own_user_state(user_state):
    """Keep one test's pinned roster from refusing the plain updates of the next."""
    os.environ["XDG_STATE_HOME"] = str(user_state / uuid.uuid4().hex)


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory):
    """A real S3 server, shared by the tests of one worker."""
    from gradsharding._shared.store.embedded import EmbeddedStore

    with EmbeddedStore.start(tmp_path_factory.mktemp("seaweedfs")) as store:
        yield store


@pytest.fixture
def aws_s3(seaweedfs):
    """The same server behind a front that enforces the rules of AWS S3."""
    from support.strict_s3 import AWS, StrictStore

    with StrictStore(seaweedfs, AWS) as store:
        yield store


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Mark tests that use a real S3 server, and group the tests for the workers.

    A file's server tests and short tests run on one worker, which sets up their module's fixtures
    once. This also spares the scheduler, whose work grows with the square of the number of groups.
    """
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path.parts)  # workers must agree on the order
    for item in items:
        params = item.callspec.params.values() if hasattr(item, "callspec") else ()
        if "seaweedfs" in item.fixturenames or any(
            isinstance(one, str) and one == "seaweedfs" for one in params
        ):
            item.add_marker(pytest.mark.server)
        markers = {marker.name for marker in item.iter_markers()}
        is_long = bool(markers & {"cluster", "framework", "soak"})
        if "xdist_group" not in markers and ("server" in markers or not is_long):
            item.add_marker(pytest.mark.xdist_group(f"{item.path.parent.name}.{item.path.stem}"))


# No deadlines, because timing is noisy. Examples are fixed, so that every run gives the same
# result. `make soak` selects "explore", which draws more and new ones to find more bugs.
settings.register_profile(
    "project",
    deadline=None,
    derandomize=True,
    max_examples=35,
    # In a fresh clone, the first draw builds Hypothesis's caches, which takes seconds of CPU time.
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "explore", settings.get_profile("project"), derandomize=False, max_examples=100, print_blob=True
)
settings.load_profile("project")
