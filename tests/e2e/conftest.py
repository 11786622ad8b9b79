"""Cluster, store and operator fixtures for the end-to-end tests, configured by the environment.

- KUBECONFIG: a disposable cluster with Knative Serving.
- E2E_CONTEXT: its context. Required unless the current one is [kind-]gradsharding-test.
- MINIO_ENDPOINT: the main store, reachable from this process and from pods (default: S3_ENDPOINT).
- S3_ENDPOINT: a second store, for tests that run on both.
- AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION: store credentials and region. On MinIO they are
  the root user's, with which the tests create a user that has the documented policy.
- E2E_REDUCER_IMAGE: a reducer image available to the nodes.
- E2E_OOM_IMAGE: the same with tests/e2e/ballast added.
- E2E_CUSTOM_IMAGE: the same with tests/e2e/custom_method added; build_images.py builds all three.
- E2E_LONG=1: also run the tests marked on_demand.
- E2E_GATEWAY: HOST:PORT of Knative's internal gateway, if this machine cannot resolve Services.
- E2E_PROXY_HOST: a local address that pods can reach (default: the one that routes to the store).

Select ``-m "cluster and not soak"`` to leave out long and repetitive tests.

With ``-n 3 --dist loadgroup -m "cluster and not exclusive"``, each worker has its own namespaces,
operators and proxy. A module is one group, so that its tests share warm functions; modules whose
Helm releases adopt the CRDs form one group together. Figures are printed only without ``-n``.
"""

import os
from functools import cache
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from e2e.kind.minio.add_user import add_user
from support.cluster import Api, install_crds, require_test_cluster, unready_pods
from support.e2e.coordinator import Coordinator
from support.e2e.federation import Store
from support.e2e.figures import MEASURED
from support.e2e.namespace import Namespace
from support.e2e.operator_process import FUNCTION_CPU, OperatorProcess
from support.e2e.s3_proxy import S3Proxy, own_address

HERE = Path(__file__).parent
LOG_TAIL = 6000
MINIO_POLICY = Path(__file__).parents[2] / "docs/policies/minio.json"
MINIO_USER = ("gradsharding-e2e", "secret-of-the-e2e-tests")
CONNECTED = pytest.StashKey[bool]()
START_ORDER = (
    "test_chart",
    "test_rights",
    "test_faults",  # it counts running rounds, so it precedes the other users of rough_namespace
    "test_samples",
    "test_members",
    "test_rounds",
    "test_secure",
    "test_outages",
    "test_methods",
    "test_site_chart",
    "test_lambda",
    "test_backup_and_keys",
)
"""The modules that parallel workers take first, so that no long test runs alone at the end.

A worker reserves three tests at a time. Modules with one long test therefore alternate with
modules of short tests, or one worker would reserve all the long ones.
"""
logs = []


def environment(name):
    value = os.environ.get(name)
    assert value, f"{name} is not set: see tests/e2e/conftest.py"
    return value


def root_keys():
    return environment("AWS_ACCESS_KEY_ID"), environment("AWS_SECRET_ACCESS_KEY")


def keys():
    """The credentials with which rounds access the main store."""
    return keys_for(main_endpoint())


@cache
def keys_for(endpoint):
    if endpoint != os.environ.get("MINIO_ENDPOINT"):
        return root_keys()
    add_user(endpoint, root_keys(), MINIO_USER, MINIO_POLICY, buckets="*")
    return MINIO_USER


def main_endpoint():
    return os.environ.get("MINIO_ENDPOINT") or environment("S3_ENDPOINT")


def stores():
    """Endpoints by name, the main one first."""
    found = {"minio": os.environ.get("MINIO_ENDPOINT"), "s3": os.environ.get("S3_ENDPOINT")}
    return {name: endpoint for name, endpoint in found.items() if endpoint}


def pytest_configure(config):
    config.addinivalue_line("markers", "exclusive: must not share the cluster with other tests")
    # xdist would start the groups with the fewest tests last, and those are the long scenarios.
    config.option.loadscopereorder = False


def start_position(item):
    module = item.path.stem
    return START_ORDER.index(module) if module in START_ORDER else len(START_ORDER)


def pytest_collection_modifyitems(config, items):
    if os.environ.get("E2E_LONG") != "1":
        long = [item for item in items if item.get_closest_marker("on_demand")]
        config.hook.pytest_deselected(items=long)
        items[:] = [item for item in items if item not in long]
    if hasattr(config, "workerinput") and all(item.path.parent == HERE for item in items):
        items.sort(key=start_position)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        report.sections += [
            (f"operator {log.stem}", log.read_text(errors="replace")[-LOG_TAIL:])
            for log in logs[-2:]
        ]
        if item.config.stash.get(CONNECTED, False):
            report.sections.append(("pods that are not ready", unready_pods()))
    return report


def pytest_terminal_summary(terminalreporter):
    if MEASURED:
        terminalreporter.section("figures")
        for figure in MEASURED:
            terminalreporter.write_line(str(figure))


@pytest.fixture(scope="session", autouse=True)
def _test_cluster(pytestconfig):
    """Guard every test, including those that use only kubectl or Helm."""
    require_test_cluster()
    pytestconfig.stash[CONNECTED] = True


@pytest.fixture(scope="session")
def api():
    require_test_cluster()  # other suites import this fixture without the guard above
    install_crds()
    api = Api()
    yield api
    api.close()


@pytest.fixture(scope="session")
def store():
    return make_store(main_endpoint())


def make_store(endpoint):
    region = os.environ.get("AWS_REGION", "us-east-1")
    return Store(endpoint, keys_for(endpoint), region, root_keys())


@pytest.fixture(scope="session")
def proxy_of_session(store):
    host = os.environ.get("E2E_PROXY_HOST") or own_address(store.endpoint)
    proxy = S3Proxy(store.address, host)
    yield proxy
    proxy.close()


@pytest.fixture
def proxy(proxy_of_session):
    yield proxy_of_session
    proxy_of_session.reset()


@pytest.fixture
def federation(store):
    """A federation whose rounds access the store directly."""
    made = store.federation()
    yield made
    made.remove()


@pytest.fixture
def watched(store, proxy):
    """A federation whose rounds talk to the store through the proxy."""
    made = store.federation(via=proxy.endpoint)
    yield made
    made.remove()


@pytest.fixture(scope="session")
def start_operator(tmp_path_factory, proxy_of_session):
    """Start an operator in a namespace; all are stopped at the end."""
    folder, started = tmp_path_factory.mktemp("operators"), []
    hosts = {
        urlsplit(endpoint).hostname for endpoint in (proxy_of_session.endpoint, *stores().values())
    }

    def start(namespace, **settings):
        log = folder / f"{len(started)}-{namespace.name}.log"
        logs.append(log)
        defaults = {
            "REDUCER_IMAGE": environment("E2E_REDUCER_IMAGE"),
            "ALLOWED_ENDPOINTS": " ".join(sorted(hosts)),
            "FUNCTION_CPU_REQUEST": FUNCTION_CPU,
        }
        started.append(OperatorProcess(namespace.name, log, **defaults | settings))
        return started[-1]

    yield start
    for operator in started:
        operator.stop()


@pytest.fixture(scope="session")
def namespace(api):
    """The namespace of the shared operator, for tests that do not disturb it."""
    made = Namespace(api, keys(), "calm")
    yield made
    made.remove()


@pytest.fixture(scope="session")
def operator(namespace, start_operator):
    operator = start_operator(namespace)
    yield operator
    operator.stop()


@pytest.fixture(scope="session")
def rough_namespace(api):
    """The namespace for tests that start and kill their own operators; functions stay warm."""
    made = Namespace(api, keys(), "rough")
    yield made
    made.remove()


@pytest.fixture
def operators(rough_namespace, start_operator):
    """Start operators that are stopped after the test."""
    started = []

    def start(**settings):
        started.append(start_operator(rough_namespace, **settings))
        return started[-1]

    yield start
    for operator in started:
        operator.stop()


@pytest.fixture
def coordinator(rough_namespace, operators, federation, tmp_path):
    made = Coordinator(rough_namespace, operators, federation, tmp_path)
    yield made
    # The operator of a later test would renew access in a bucket that no longer exists.
    rough_namespace.kubectl("delete", "aggseries", made.name, "--ignore-not-found")
