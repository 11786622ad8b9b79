"""The chart in namespaces where an admission policy requires a label on every workload."""

import json
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest
from e2e.conftest import keys
from support.chart import helm
from support.cluster import kubectl
from support.e2e.admission import MISSING_LABEL, requiring_label
from support.e2e.namespace import Namespace
from support.e2e.release import Release
from support.e2e.series import Series
from support.e2e.waiting import wait_for

from gradsharding.api.pointer import SeriesState

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.soak,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("chart"),
]

LABEL = "example.com/cost-center"
WORKLOADS = "pods,deployments,services,ksvc,revisions"


@pytest.fixture
def workspace(api):
    namespace = Namespace(api, keys(), "labels")
    yield namespace
    namespace.remove()


@pytest.fixture
def release(workspace, store):
    release = Release([workspace.name], [urlsplit(store.endpoint).hostname])
    kubectl("create", "namespace", release.namespace)
    yield release
    release.remove()


@pytest.fixture
def require_label(workspace, release):
    """Return a function that enforces the policy in the test's two namespaces."""
    namespaces = [workspace.name, release.namespace]
    with ExitStack() as policies:
        yield lambda: policies.enter_context(requiring_label(LABEL, namespaces))


def objects(namespace, kinds):
    return json.loads(kubectl("-n", namespace, "get", kinds, "-o", "json").stdout)["items"]


def label_of(body):
    return body["metadata"].get("labels", {}).get(LABEL)


def test_chart_and_series_satisfy_the_policy(release, workspace, federation, require_label):
    require_label()
    with pytest.raises(AssertionError, match=MISSING_LABEL):
        release.install(wait=False)
    release.uninstall()

    release.install(commonLabels={LABEL: "4711"})
    helm("test", release.name, "--namespace", release.namespace, "--timeout=150s", timeout=180)
    series = Series(workspace, federation, "labeled", rounds=1)
    series.send(series.until(1, seconds=180))
    series.until(1, SeriesState.FINISHED, seconds=180)

    created = objects(workspace.name, f"{WORKLOADS},agground")
    kinds = {body["kind"] for body in created}
    assert kinds == {"Pod", "Deployment", "Service", "Revision", "AggregationRound"}
    installed = objects(release.namespace, WORKLOADS)
    assert {label_of(body) for body in created + installed} == {"4711"}


def test_label_that_is_set_later_reaches_the_functions(
    release, workspace, federation, require_label
):
    release.install()
    federation.upload(2, 2)
    workspace.apply(federation.manifest("before", "before.safetensors"))
    workspace.success_of("before", 180)

    require_label()
    release.install(commonLabels={LABEL: "4711"})
    wait_for("the old operator is gone", lambda: len(release.pods()) == 1)
    after = federation.manifest("after", "after.safetensors")
    after["metadata"]["labels"] = {LABEL: "4711"}
    workspace.apply(after)
    workspace.success_of("after", 180)

    used = [
        service
        for service in workspace.services()
        if any(owner["name"] == "after" for owner in service["metadata"]["ownerReferences"])
    ]
    assert {label_of(service) for service in used} == {"4711"}
    assert federation.result("after.safetensors") == federation.expected()
