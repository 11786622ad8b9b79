"""The volume for temporary files: its Service, and what users read if it is unavailable."""

import asyncio
import json
from dataclasses import replace

import pytest
from aiohttp import web
from kubernetes.aio.client import V1ObjectMeta, V1Pod, V1PodCondition, V1PodStatus
from support.knative_platform import FUNCTION, Task, refusal, world
from support.parts_in_files import with_files
from support.pods import evicted

from gradsharding._coordinator.platforms.base import DiskFailed, FunctionFailed
from gradsharding._coordinator.platforms.knative.disk import with_storage_advice
from gradsharding._coordinator.platforms.knative.service import (
    PodSettings,
    build_service,
    service_name,
)
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

PODS = PodSettings("image")
ON_DISK = with_files(FUNCTION)
MORE_MEMORY = "memoryMiB to 720"
DISABLED = (
    'admission webhook "validation.webhook.serving.knative.dev" denied the request: validation '
    "failed: EmptyDir volume support is disabled, but found EmptyDir volume scratch: \n"
    "must not set the field(s): spec.template.spec.volumes[0].emptyDir"
)
POLICY = "ValidatingAdmissionPolicy 'volumes' denied request: emptyDir is not allowed"
DRY_RUN = (
    'admission webhook "validation.webhook.serving.knative.dev" denied the request: validation '
    'failed: dry run failed with pods "dry-run-validation" is forbidden: '
)
NODE_FULL = "The node was low on resource: ephemeral-storage."
OVER_LIMIT = 'Usage of EmptyDir volume "scratch" exceeds the limit "1Gi".'


def pod_of(function, pods=PODS):
    return build_service(function, pods, "ns", [], "")["spec"]["template"]["spec"]


def test_volume_is_all_that_a_function_with_files_adds():
    pods = replace(PODS, node_selector={"pool": "spot"}, security_context={"runAsUser": 1000})
    pod = pod_of(ON_DISK, pods)
    (reducer,) = pod["containers"]
    assert pod.pop("volumes") == [{"name": "scratch", "emptyDir": {"sizeLimit": "1Gi"}}]
    assert reducer.pop("volumeMounts") == [{"name": "scratch", "mountPath": "/scratch"}]
    assert reducer["env"].pop() == {"name": "TMPDIR", "value": "/scratch"}
    assert reducer["resources"]["requests"].pop("ephemeral-storage") == "1Gi"
    assert reducer["resources"]["limits"].pop("ephemeral-storage") == "1Gi"
    assert pod == pod_of(FUNCTION, pods)


@pytest.mark.parametrize(("disk_mib", "size"), [(1, "1Gi"), (896, "1Gi"), (897, "2Gi")])
def test_functions_share_a_service_if_their_files_and_logs_need_as_many_gib(disk_mib, size):
    function = replace(with_files(FUNCTION, disk_mib), memory_mib_without_files=disk_mib)
    assert pod_of(function)["volumes"][0]["emptyDir"]["sizeLimit"] == size
    name = service_name(function, PODS)
    assert name != service_name(FUNCTION, PODS)
    assert (name == service_name(ON_DISK, PODS)) == (size == "1Gi")


def call_with_refusal(method, error, function=ON_DISK):
    def refuse(verb, _manifest):
        if verb == "create":
            raise error

    async def run():
        async with world(ready=False) as here:
            here.api.refuse = refuse
            await getattr(await here.make(), method)(function)
            return here.api

    return asyncio.run(run())


@pytest.mark.parametrize("method", ["check_usable", "prepare"])
@pytest.mark.parametrize(
    ("status", "message", "reason", "remedies"),
    [
        (400, DISABLED, "FeatureDisabled", ["podspec-volumes-emptydir", "spec.config.features"]),
        (422, POLICY, "FunctionRejected", ["1 GiB of ephemeral storage"]),
        (403, POLICY, "FunctionRejected", ["1 GiB of ephemeral storage"]),
    ],
)
def test_forbidden_volume_names_its_remedies(method, status, message, reason, remedies):
    with pytest.raises(RoundFailed) as caught:
        call_with_refusal(method, refusal(status, message))
    assert caught.value.reason == reason
    for text in (*remedies, MORE_MEMORY, "600 MiB", message):
        assert text in caught.value.message


@pytest.mark.parametrize(
    "error",
    [
        refusal(409, "exists"),
        refusal(422, "an owner is required"),
        refusal(400, "dry run failed: exceeded quota: small, requested: ephemeral-storage=1Gi"),
    ],
)
def test_early_check_reports_only_a_lasting_ban_of_the_volume(error):
    api = call_with_refusal("check_usable", error)
    assert (api.calls, api.services) == (["get", "validate"], {})


@pytest.mark.parametrize(
    "policy", ["ValidatingAdmissionPolicy 'p' denied", 'webhook "p" denied the']
)
def test_denial_of_the_sample_pod_only_warns(policy, caplog):
    denial = f"{policy} request: pods with an emptyDir need an annotation"
    call_with_refusal("check_usable", refusal(400, DRY_RUN + denial))
    assert denial in caplog.text


def test_limit_range_that_rejects_the_sample_pod_is_conclusive():
    message = f"{DRY_RUN}maximum ephemeral-storage usage per Container is 1Mi"
    with pytest.raises(RoundFailed) as caught:
        call_with_refusal("check_usable", refusal(400, message))
    assert caught.value.reason is Reason.FUNCTION_REJECTED


def test_early_check_of_a_function_without_files_only_reads():
    assert call_with_refusal("check_usable", refusal(400, DISABLED), FUNCTION).calls == ["get"]


def failures_of(status, body, pods=(), function=ON_DISK):
    """Return the errors of two invocations that get the same response."""

    async def respond(_request):
        return web.Response(status=status, body=body)

    async def run():
        async with world(respond, ready=False) as here:
            here.api.pods = list(pods)
            platform = await here.make()
            await platform.prepare(function)
            calls = (platform.invoke(Task(), attempt) for attempt in (1, 2))
            return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(run())


def test_full_disk_names_its_remedies():
    error, _ = failures_of(500, json.dumps({"error": "only 3 MiB are free", "cause": "disk"}))
    assert type(error) is DiskFailed
    for text in ("only 3 MiB are free", "nodes", MORE_MEMORY):
        assert text in error.detail


@pytest.mark.parametrize(
    ("resource", "function", "blamed"),
    [("ephemeral-storage", ON_DISK, 1), ("memory", ON_DISK, 0), ("ephemeral-storage", FUNCTION, 0)],
)
def test_eviction_for_disk_space_explains_one_lost_invocation(resource, function, blamed):
    message = f"The node was low on resource: {resource}."
    status = V1PodStatus(phase="Failed", reason="Evicted", message=message)
    pod = V1Pod(metadata=V1ObjectMeta(name="p", uid="uid"), status=status)
    kinds = [type(error) for error in failures_of(502, b"EOF", [pod], function)]
    assert (kinds.count(DiskFailed), kinds.count(FunctionFailed)) == (blamed, 2 - blamed)


def test_eviction_from_a_full_node_names_it_and_does_not_advise_memory():
    errors = failures_of(502, b"EOF", [evicted(NODE_FULL)])
    (detail,) = (error.detail for error in errors if type(error) is DiskFailed)
    assert "node node-1" in detail
    assert MORE_MEMORY not in detail


def unscheduled(message):
    waiting = V1PodCondition(type="PodScheduled", status="False", message=message)
    return V1Pod(metadata=V1ObjectMeta(name="p"), status=V1PodStatus(conditions=[waiting]))


def cause_of_wait(*pods):
    async def run():
        async with world(ready=False) as here:
            here.api.pods = list(pods)
            platform = await here.make()
            await platform.prepare(ON_DISK)
            async with platform.turn("round"), asyncio.timeout(10):
                while platform.trouble is None:
                    await asyncio.sleep(0.01)
                return platform.trouble

    reason, cause = asyncio.run(run())
    assert reason is Reason.FUNCTIONS_NOT_STARTING
    return cause


@pytest.mark.parametrize(("resource", "is_advised"), [("ephemeral-storage", True), ("cpu", False)])
def test_pod_that_lacks_storage_is_reported_with_the_remedies(resource, is_advised):
    message = (
        f"0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient {resource}."
    )
    cause = cause_of_wait(unscheduled(message))
    assert message in cause
    assert (MORE_MEMORY in cause) == is_advised
    assert "full disk" not in cause


@pytest.mark.parametrize("taint", ["taint(s)", "taint {node.kubernetes.io/disk-pressure: }"])
@pytest.mark.parametrize(
    ("evictions", "is_node_named"),
    [
        ([NODE_FULL], True),
        (["Pod was rejected: The node had condition: [DiskPressure]."], True),
        (["The node was low on resource: memory.", OVER_LIMIT], False),
        ([], False),
    ],
)
def test_tainted_node_is_explained_without_advising_memory(taint, evictions, is_node_named):
    message = f"0/1 nodes are available: 1 node(s) had untolerated {taint}."
    cause = cause_of_wait(*map(evicted, evictions), unscheduled(message))
    assert cause.index(message) < cause.index("full disk")
    assert ("node-1" in cause) == is_node_named
    assert MORE_MEMORY not in cause


@pytest.mark.parametrize(
    ("taint", "others", "minutes_ago"),
    [
        ("taint {node-role.kubernetes.io/control-plane: }", "2 Insufficient memory", 0),
        ("taint {node-role.kubernetes.io/control-plane: }", "2 didn't match the selector", 0),
        ("taint(s)", "2 Insufficient memory", 60),
    ],
)
def test_eviction_is_not_blamed_for_another_scheduling_failure(taint, others, minutes_ago):
    message = f"0/3 nodes are available: 1 node(s) had untolerated {taint}, {others}."
    cause = cause_of_wait(evicted(NODE_FULL, minutes_ago=minutes_ago), unscheduled(message))
    assert cause.endswith(message)
    assert "full disk" not in cause


@pytest.mark.parametrize(
    ("cause", "function", "remedies"),
    [
        ("denied the request: <queue-proxy> has no ephemeral-storage limit", ON_DISK, ["LimitRange"]),
        ("denied request: containers need an ephemeral-storage limit", ON_DISK, ["LimitRange", "1 GiB", MORE_MEMORY]),
        ("denied request: ephemeral-storage may be at most 500Mi", ON_DISK, ["LimitRange", "1 GiB", MORE_MEMORY]),
        (f"a function pod ended on node node-1, Evicted: {NODE_FULL}", ON_DISK, []),
        ("denied request: containers need an ephemeral-storage limit", FUNCTION, ["LimitRange"]),
        ("denied request: queue-proxy must mount its volumes read-only", ON_DISK, []),
        ("maximum ephemeral-storage usage per Container is 1Mi", ON_DISK, ["1 GiB", MORE_MEMORY]),
        (POLICY, ON_DISK, ["1 GiB", MORE_MEMORY]),
    ],
)  # fmt: skip
def test_rejected_pod_gets_only_remedies_that_work(cause, function, remedies):
    advised = with_storage_advice(cause, function)
    assert cause in advised
    assert [text for text in ("LimitRange", "1 GiB", MORE_MEMORY) if text in advised] == remedies
