"""The chart in namespaces where an admission policy requires a label on every workload."""

import json
from urllib.parse import urlsplit

import pytest
from e2e.conftest import keys
from support.chart import helm
from support.cluster import kubectl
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
DENIAL = "a cost center is required"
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
    head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": workspace.name}}
    rule = {
        "apiGroups": ["", "apps", "serving.knative.dev", "gradsharding.dev"],
        "apiVersions": ["*"],
        "operations": ["CREATE"],
        "resources": ["pods", "deployments", "services", "aggregationrounds"],
    }
    expression = f"has(object.metadata.labels) && '{LABEL}' in object.metadata.labels"
    policy = {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": expression, "message": DENIAL}],
    }
    namespaces = [workspace.name, release.namespace]
    selector = {"key": "kubernetes.io/metadata.name", "operator": "In", "values": namespaces}
    binding = {
        "policyName": workspace.name,
        "validationActions": ["Deny"],
        "matchResources": {"namespaceSelector": {"matchExpressions": [selector]}},
    }
    specs = {"ValidatingAdmissionPolicy": policy, "ValidatingAdmissionPolicyBinding": binding}

    def is_enforced():
        probe = ("create", "deployment", "probe", "--image=probe", "--dry-run=server")
        return DENIAL in workspace.kubectl(*probe, check=False).stderr

    def require():
        for kind, spec in specs.items():
            kubectl("apply", "-f", "-", document=head | {"kind": kind, "spec": spec})
        wait_for("the policy is enforced", is_enforced)

    yield require
    kubectl("delete", ",".join(specs), workspace.name, "--ignore-not-found")


def objects(namespace, kinds):
    return json.loads(kubectl("-n", namespace, "get", kinds, "-o", "json").stdout)["items"]


def label_of(body):
    return body["metadata"].get("labels", {}).get(LABEL)


def test_chart_and_series_satisfy_the_policy(release, workspace, federation, require_label):
    require_label()
    with pytest.raises(AssertionError, match=DENIAL):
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
