"""Functions that start before their round has closed."""

import json

import pytest
from support.cluster import kubectl
from support.e2e.federation import tensors
from support.e2e.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.xdist_group("waking")]

MEMORY_MIB = 137
"""No other test has it, so the round gets its own function."""
ZERO_SCALE = "allow-zero-initial-scale"
AUTOSCALER = ("-n", "knative-serving", "configmap/config-autoscaler")


def forbids_zero_scale(namespace):
    """Ask Knative's webhook, which learns of a new setting a moment after the API server."""
    template = {
        "metadata": {"annotations": {"autoscaling.knative.dev/initial-scale": "0"}},
        "spec": {"containers": [{"image": "none"}]},
    }
    service = {
        "apiVersion": "serving.knative.dev/v1",
        "kind": "Service",
        "metadata": {"name": "trial"},
        "spec": {"template": template},
    }
    trial = ("create", "--dry-run=server", "-f", "-")
    stderr = namespace.kubectl(*trial, document=service, check=False).stderr
    return "initial-scale=0 not allowed by cluster" in stderr


def set_zero_scale(value):
    kubectl("patch", *AUTOSCALER, "--type=merge", "-p", json.dumps({"data": {ZERO_SCALE: value}}))


@pytest.fixture
def default_initial_scale(rough_namespace):
    """Give the whole cluster Knative's default, which forbids an initial scale of 0."""
    if forbids_zero_scale(rough_namespace):
        yield
        return
    set_zero_scale("false")
    try:
        wait_for("a scale of 0 is forbidden", lambda: forbids_zero_scale(rough_namespace))
        yield
    finally:
        set_zero_scale("true")
        wait_for("a scale of 0 is allowed", lambda: not forbids_zero_scale(rough_namespace))


def rejected_services():
    """Return how many requests to create a Knative Service the API server has answered with 400."""
    labels = ('code="400"', 'dry_run=""', 'group="serving.knative.dev"', 'verb="POST"')
    count = 0
    for row in kubectl("get", "--raw", "/metrics").stdout.splitlines():
        if row.startswith("apiserver_request_total{") and all(label in row for label in labels):
            count += float(row.split()[-1])
    return count


def test_pods_start_before_the_last_update_and_go_behind_a_straggler(
    rough_namespace, operators, federation
):
    def names(objects):
        found = (item["metadata"]["name"] for item in objects)
        return [name for name in found if name.startswith(f"reducer-{MEMORY_MIB}-")]

    def deliver(client):
        federation.put(f"updates/client-{client}.safetensors", tensors(12, client), 10)

    operators(FUNCTION_ANNOTATIONS=json.dumps({"autoscaling.knative.dev/window": "6s"}))
    deliver(0)
    counts = {"updates_minCount": 3, "updates_maxCount": 3}
    # The model has too few parts for four shards, so only a plan gives the number of pods.
    rough_namespace.apply(federation.manifest("woken", function_memoryMiB=MEMORY_MIB, **counts))
    if not forbids_zero_scale(rough_namespace):
        wait_for("the idle Service", lambda: names(rough_namespace.services()))

    deliver(1)
    wait_for("two pods", lambda: len(names(rough_namespace.function_pods())) >= 2)
    [service] = names(rough_namespace.services())
    wait_for("no pod", lambda: not names(rough_namespace.function_pods()), 180, every=0.5)
    assert rough_namespace.condition("woken")[1] == "Collecting"

    deliver(2)
    rough_namespace.success_of("woken")
    assert federation.result() == federation.expected()
    assert names(rough_namespace.services()) == [service]
    pods = [attempt["request_id"] for attempt in federation.document()["attempts"]]
    assert {pod.partition("-deployment-")[0] for pod in pods if pod} == {f"{service}-00001"}


@pytest.mark.exclusive  # it changes a setting of Knative, and counts the whole cluster's requests
@pytest.mark.usefixtures("default_initial_scale")
def test_forbidden_zero_scale_is_not_logged(rough_namespace, operators, federation):
    def deliver(client):
        federation.put(f"updates/client-{client}.safetensors", tensors(12, client), 10)

    operator = operators()
    earlier = rejected_services()
    deliver(0)
    counts = {"updates_minCount": 3, "updates_maxCount": 3}
    rough_namespace.apply(federation.manifest("stock", function_memoryMiB=MEMORY_MIB + 2, **counts))
    wait_for("Knative rejects the idle Service", lambda: rejected_services() > earlier, every=1)

    deliver(1)
    deliver(2)
    rough_namespace.success_of("stock")
    assert federation.result() == federation.expected()
    assert "BadRequestException" not in operator.log.read_text()
