"""The chart grants exactly the permissions that the operator uses.

The operator runs from the checkout as the chart's service account, through a recording proxy.
"""

import json
import os
from urllib.parse import urlsplit

import pytest
from e2e.conftest import keys, logs, stores
from support.chart import render, rules
from support.cluster import kubectl
from support.e2e.api_recorder import ApiRecorder, call
from support.e2e.namespace import Namespace
from support.e2e.operator_process import COMMAND, FUNCTION_CPU, SWEEPING, OperatorProcess
from support.e2e.release import Release
from support.e2e.series import Series
from support.e2e.waiting import wait_for

from gradsharding._coordinator.platforms.knative.service import LAST_USED

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("rights"),
]

LONG_AGO = "2020-01-01T00:00:00+00:00"


@pytest.fixture
def place(api):
    made = Namespace(api, keys(), "rights")
    yield made
    made.remove()


@pytest.fixture
def recorder():
    made = ApiRecorder()
    yield made
    made.close()


@pytest.fixture
def account(place):
    """Install the chart's RBAC with an unschedulable pod, so that only the test's operator runs."""
    made = Release([place.name], [], operator={"nodeSelector": {"nowhere": "true"}})
    try:
        made.install(wait=False, crds={"enabled": False})
        yield made
    finally:
        made.remove()


@pytest.fixture
def start(recorder, account, place, monkeypatch, tmp_path, proxy_of_session):
    """Start operators as that service account."""
    folder, started = tmp_path, []
    config = folder / "kubeconfig"
    config.write_text(recorder.kubeconfig(account.token()))
    hosts = {
        urlsplit(endpoint).hostname for endpoint in (proxy_of_session.endpoint, *stores().values())
    }

    def start(image, command=COMMAND):
        log = folder / f"{len(started)}.log"
        logs.append(log)
        settings = {
            "REDUCER_IMAGE": image,
            "ALLOWED_ENDPOINTS": " ".join(hosts),
            "FUNCTION_CPU_REQUEST": FUNCTION_CPU,
        }
        with monkeypatch.context() as only_the_operator:
            only_the_operator.setenv("KUBECONFIG", str(config))
            started.append(OperatorProcess(place.name, log, command, **settings))
        return started[-1]

    yield start
    for operator in started:
        operator.stop()


@pytest.mark.parametrize(
    ("method", "url", "right"),
    [
        ("GET", "/apis/gradsharding.dev/v1alpha1/namespaces/a/aggregationrounds", ("gradsharding.dev", "aggregationrounds", "list")),
        ("GET", "/apis/gradsharding.dev/v1alpha1/aggregationrounds?watch=true", ("gradsharding.dev", "aggregationrounds", "watch")),
        ("POST", "/apis/gradsharding.dev/v1alpha1/namespaces/a/aggregationrounds", ("gradsharding.dev", "aggregationrounds", "create")),
        ("PATCH", "/apis/g/v1/namespaces/a/things/x/status?a=b", ("g", "things/status", "patch")),
        ("GET", "/api/v1/namespaces/a/secrets/x", ("", "secrets", "get")),
        ("DELETE", "/api/v1/namespaces/a/pods", ("", "pods", "deletecollection")),
        ("GET", "/apis/gradsharding.dev/v1alpha1", None),
        ("GET", "/version", None),
    ],
)  # fmt: skip
def test_requests_map_to_rbac_permissions(method, url, right):
    found = call(method, url, 200)
    assert (found and found.right) == right


def test_operator_uses_exactly_the_chart_permissions(
    recorder, account, start, place, watched, proxy
):
    watched.upload(4, 4)
    operator = start(os.environ["E2E_REDUCER_IMAGE"], SWEEPING)
    # The first round expires, but only after the second has become an owner of their function.
    hold = proxy.hold(lambda request: request.is_record)
    place.apply(watched.manifest("swept", "swept.safetensors", ttlSecondsAfterFinished=0))
    wait_for("the first round has its function", place.services, 120)
    place.apply(watched.manifest("kept", "kept.safetensors"))
    wait_for(
        "both rounds own the function",
        lambda: len(place.services()[0]["metadata"]["ownerReferences"]) == 2,
    )
    hold.release()
    place.success_of("kept", 180)
    wait_for("the first round is done and swept", lambda: place.round("swept") is None, 240)
    for name in ("kept", "swept"):
        assert watched.result(f"{name}.safetensors") == watched.expected()
    (service,) = place.services()
    old = json.dumps({"metadata": {"annotations": {LAST_USED: LONG_AGO}}})
    place.kubectl("patch", "ksvc", service["metadata"]["name"], "--type=merge", "-p", old)
    wait_for("the idle function is swept", lambda: not place.services(), 150)
    series = Series(place, watched, "short", rounds=1)
    series.send(series.until(1))
    series.until_reason("Finished", 180)
    hold = proxy.hold(lambda request: request.is_record)
    place.apply(watched.manifest("deleted", "deleted.safetensors"))
    hold.wait()
    place.kubectl("delete", "agground", "deleted", "--wait=false")
    hold.release()
    wait_for("the deleted round is gone", lambda: place.round("deleted") is None, 120)
    operator.stop()

    # An out-of-memory kill makes the operator list and delete pods and post an Event.
    start(os.environ["E2E_OOM_IMAGE"])
    place.apply(watched.manifest("hungry", "hungry.safetensors"))
    wait_for("an Event tells of the kill", lambda: place.events("OutOfMemory"), 240)

    # A rejected Deployment makes it list Events, and a rejected pod makes it read the revision.
    place.set_quota({"count/deployments.apps": "0"})
    place.apply(watched.manifest("rejected", "rejected.safetensors", function_memoryMiB=136))
    wait_for("the first cause", lambda: "create deployment" in place.condition("rejected")[2])
    place.set_quota({"pods": "0"})
    wait_for("the second cause", lambda: "FailedCreate" in place.condition("rejected")[2], 150)

    chart = rules(render({"watchNamespaces": [place.name]}))
    seen = {made.right for made in recorder.calls}
    assert not {made for made in recorder.calls if made.status == 403}, (
        "permissions that the chart lacks"
    )
    assert not seen - chart, "permissions granted by something other than the chart"
    assert not chart - seen, "permissions that the operator never used"
    assert {made.namespace for made in recorder.calls} <= {place.name, "default"}


def test_rounds_do_not_block_namespace_deletion(account, start, place, watched):
    """Kubernetes deletes Roles and rounds together, but unfinished rounds still need cleanup."""
    watched.upload(4, 4)
    start(os.environ["E2E_REDUCER_IMAGE"])
    place.apply(
        watched.manifest("waiting", "waiting.safetensors", updates_minCount=5, updates_maxCount=5)
    )
    place.until("waiting", "Collecting")
    kubectl("delete", "namespace", place.name, "--wait=false")
    # Kubernetes deletes one kind after another, which takes over a minute on a busy node.
    wait_for("the Role's end", lambda: not account.may("get", "secrets", place.name), 240, every=1)
    wait_for("the round is gone", lambda: place.round("waiting") is None, 240, every=1)
