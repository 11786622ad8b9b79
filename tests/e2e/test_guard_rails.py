"""Rounds on a cluster with quotas, admission policies, evictions and broken disks.

Each test has its own namespace, and its policies apply only there.
"""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from e2e.conftest import environment, keys
from support.compressed_series import CLIENTS, put_initial_model, train_and_check
from support.e2e.admission import requiring
from support.e2e.namespace import Namespace
from support.e2e.series import Series
from support.e2e.waiting import wait_for

from gradsharding.client import Store

pytestmark = [pytest.mark.cluster, pytest.mark.soak, pytest.mark.timeout(600)]

OWNER = {"example.com/owner": "research"}
TWO_WARM_PODS = {"autoscaling.knative.dev/min-scale": "2"}


@pytest.fixture
def place(api):
    made = Namespace(api, keys(), "rules")
    yield made
    made.remove()


@pytest.fixture
def operate(place, start_operator):
    """Start an operator that is stopped after the test."""
    started = []

    def start(**settings):
        started.append(start_operator(place, **settings))
        return started[-1]

    yield start
    for operator in started:
        operator.stop()


@pytest.fixture
def require_of_pods(place):
    """Return a function that enforces a policy in the namespace until the test ends."""
    with ExitStack() as policies:

        def require(expression, message):
            policies.enter_context(requiring(expression, message, [place.name]))

        yield require


def limit_storage(place, default):
    limits = [{"type": "Container", "default": {"ephemeral-storage": default}}]
    head = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "small"}}
    place.apply(head | {"spec": {"limits": limits}})


def series_with_files(place, federation):
    """Int1 with FedAdam on 32 MiB needs temporary files in 128 MiB."""
    changes = {
        "updates_minCount": CLIENTS,
        "updates_maxCount": CLIENTS,
        "aggregation": {"method": "FedAdam"},
        "output_statePrefix": "training/{round}/state/",
        "function": {"memoryMiB": 128, "maxConcurrency": 2},
    }
    model = {"key": put_initial_model(federation.bucket, rows=8400)}
    return Series(
        place, federation, "files", changes, rounds=2, initialModel=model, compression="Int1"
    )


def train(federation, folder):
    store = federation.store
    access = Store(store.endpoint, federation.name, *store.keys, region=store.region)
    train_and_check(access, federation.bucket, folder, "Int1")


def ready_pods(place, count):
    def find():
        pods = [pod for pod in place.function_pods() if is_ready(pod)]
        return pods if len(pods) == count else None

    return wait_for(f"{count} ready pods", find, every=0.5)


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return any((entry["type"], entry["status"]) == ("Ready", "True") for entry in conditions)


def until_message(place, name, text):
    def find():
        _, reason, message = place.condition(name)
        return reason == "FunctionsNotStarting" and text in message and message

    return wait_for(f"round {name} reports {text}", find, 120, every=0.5)


def test_round_names_a_full_quota_after_an_eviction_and_resumes(place, operate, watched, proxy):
    limit_storage(place, "2Mi")
    operate()
    watched.upload(2, 1)
    hold = proxy.hold(lambda request: request.is_part)
    place.apply(watched.manifest("round", function_shards=1, function_maxConcurrency=1))
    (pod,) = ready_pods(place, 1)
    place.set_quota({"pods": "0"})

    # The kubelet counts a container's log as ephemeral storage.
    flood = "open('/proc/1/fd/1', 'w').write('x' * 3_000_000)"
    place.kubectl("exec", pod["metadata"]["name"], "-c", "reducer", "--", "python3", "-c", flood)
    until_message(place, "round", "exceeded quota: small")
    assert place.events("Evicted")

    hold.release()
    place.set_quota({"pods": "1"})
    place.success_of("round", seconds=120)
    assert watched.result() == watched.expected()


def test_policy_that_only_denies_the_sample_pod_stops_nothing(
    place, operate, federation, require_of_pods, tmp_path
):
    (key,) = OWNER
    has_owner = f"'{key}' in object.metadata.?labels.orValue({{}})"
    has_owner += f" && '{key}' in object.metadata.?annotations.orValue({{}})"
    require_of_pods(has_owner, "pods and their volumes need an owner")
    settings = {"FUNCTION_LABELS": json.dumps(OWNER), "FUNCTION_ANNOTATIONS": json.dumps(OWNER)}
    operator = operate(**settings)

    variables = {f"GRADSHARDING_{name}": value for name, value in settings.items()}
    variables["GRADSHARDING_REDUCER_IMAGE"] = environment("E2E_REDUCER_IMAGE")
    command = [sys.executable, "-m", "gradsharding.kube.installation_check"]
    command += ["--operator", operator.url, "--namespace", place.name]
    check = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert check.returncode == 0, check.stdout
    assert "need an owner" in check.stdout

    series_with_files(place, federation)
    train(federation, tmp_path)
    assert all("volumes" in service["spec"]["template"]["spec"] for service in place.services())


def test_policy_that_denies_real_pods_is_named_with_a_remedy_that_works(
    place, operate, federation, require_of_pods
):
    has_limits = (
        "object.spec.containers.all(c, c.resources.?limits['ephemeral-storage'].hasValue())"
    )
    require_of_pods(has_limits, "every container needs an ephemeral-storage limit")
    operate()
    federation.upload(2, 1)
    place.apply(federation.manifest("round", function_shards=1))
    assert "LimitRange" in until_message(place, "round", "every container needs")

    limit_storage(place, "100Mi")
    place.success_of("round", seconds=120)


def break_disk(place, pod):
    """Make the pod's volume read-only, from an ephemeral container that runs as root."""
    name = pod["metadata"]["name"]
    container = {
        "name": "breaker",
        "image": environment("E2E_REDUCER_IMAGE"),
        "command": ["python3", "-c", "import os; os.chmod('/scratch', 0o555)"],
        "securityContext": {"runAsUser": 0},
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    }
    patch = json.dumps({"spec": {"ephemeralContainers": [container]}})
    place.kubectl("patch", "pod", name, "--subresource=ephemeralcontainers", "-p", patch)
    exit_code = "jsonpath={.status.ephemeralContainerStatuses[0].state.terminated.exitCode}"
    place.kubectl("wait", "pod", name, f"--for={exit_code}=0", "--timeout=45s")


def test_pod_with_a_broken_disk_is_replaced(place, operate, watched, proxy, tmp_path):
    operate(FUNCTION_ANNOTATIONS=json.dumps(TWO_WARM_PODS))
    series_with_files(place, watched)
    pods = {pod["status"]["podIP"]: pod for pod in ready_pods(place, 2)}
    hold = proxy.hold(lambda request: request.is_record and request.client in pods)
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(train, watched, tmp_path)
        # Knative always prefers the same idle pod, so round 2 goes to the one that ran round 1.
        record = hold.wait()[0]
        broken = pods[record.client]
        (healthy,) = (pod for pod in pods.values() if pod is not broken)
        break_disk(place, broken)
        hold.release()
        training.result()

    attempts = watched.document("training/2/model.safetensors")["attempts"]
    (failed,) = (attempt for attempt in attempts if attempt["outcome"] == "DiskFailed")
    assert f"node {broken['spec']['nodeName']}" in failed["detail"]
    names = {pod["metadata"]["name"] for pod in place.function_pods()}
    assert healthy["metadata"]["name"] in names
    assert broken["metadata"]["name"] not in names
