"""Diagnosis of functions with too few pods, and the retries that reset Kubernetes' backoff."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from aiohttp import web
from kubernetes.aio.client import V1ObjectMeta, V1Pod, V1PodCondition, V1PodStatus
from support.knative_platform import FUNCTION, QUICK, RESULT, Api, Task, refusal, world
from support.pods import NO_ROOM, ended, evicted, pod, rejected, waiting

from gradsharding._coordinator.platforms.base import Unreachable, one_line
from gradsharding._coordinator.platforms.knative.monitor import FunctionMonitor, Inspection, PodWait
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming

QUOTA = 'pods "f-1" is forbidden: exceeded quota: small'
DENIED = 'failed to create deployment: admission webhook "policy" denied the request: no label'
CREATED = datetime(2026, 1, 1, tzinfo=UTC)
READY = pod(conditions=[V1PodCondition(type="Ready", status="True")])
STARTING = pod(waiting("ContainerCreating"))
UNPULLED = pod(waiting("ImagePullBackOff", "no such image"))
EVICTED = evicted("The node was low on resource: memory.")
NO_SERVICES = 'services "f" is forbidden: exceeded quota: small, requested: services=1'
INVALID = 'Deployment.apps "f" is invalid: requests: must be less than or equal to cpu limit'


def fail_revision(api, reason="FailedCreate", message=QUOTA):
    """Set the conditions that Knative derives from a failed revision."""
    failed = {"type": "Ready", "status": "False", "reason": reason, "message": message}
    api.revision = {"status": {"conditions": [failed]}}
    for service in api.services.values():
        service["status"]["latestCreatedRevisionName"] = "f-00001"
        service["status"]["conditions"] += [
            failed | {"reason": "RevisionMissing", "message": "no ready Revision"},
            failed | {"type": "ConfigurationsReady", "reason": "RevisionFailed"},
        ]


def warning(reason, message, minutes=1):
    at = CREATED + timedelta(minutes=minutes)
    return SimpleNamespace(reason=reason, message=message, last_timestamp=at)


def function(pods=(), failure=None, warnings=()):
    api = Api()
    meta = {"name": "f", "creationTimestamp": CREATED.isoformat()}
    api.services["f"] = {"metadata": meta, "status": {"conditions": []}}
    api.pods, api.warnings = list(pods), list(warnings)
    if failure:
        fail_revision(api, *failure)
    return api


def inspect(api, **timing):
    monitor = FunctionMonitor(api, "ns", "f", KnativeTiming(**timing))
    return asyncio.run(monitor.inspect(4, read_events=True))


@pytest.mark.parametrize(
    ("api", "is_blocked", "text"),
    [
        (function(failure=("FailedCreate", QUOTA)), True, f"FailedCreate: {QUOTA}"),
        (function(failure=("ContainerMissing", "404")), True, "ContainerMissing: 404"),
        (function([pod(conditions=NO_ROOM)]), True, "Insufficient memory"),
        (function([UNPULLED]), True, "ImagePullBackOff: no such image"),
        (function([pod(ended("Error", 1), restarts=1)]), True, "exit code 1"),
        (function(warnings=[warning("InternalError", DENIED)]), True, DENIED),
        (function([STARTING], warnings=[warning("FailedMount", "x")]), True, "FailedMount: x"),
        (function([READY], ("FailedCreate", QUOTA)), False, QUOTA),
        (function([STARTING], ("FailedCreate", QUOTA)), False, QUOTA),
        (function([READY, pod(conditions=NO_ROOM)]), False, "Insufficient memory"),
        (function([STARTING, pod(conditions=NO_ROOM)]), False, "Insufficient memory"),
        (function([STARTING]), False, "ContainerCreating"),
        (function([EVICTED, STARTING]), False, "ContainerCreating"),
        (function([EVICTED, READY], ("FailedCreate", QUOTA)), False, QUOTA),
        (function(warnings=[warning("InternalError", INVALID)]), True, INVALID),
        (function(warnings=[warning("A", DENIED), warning("B", "conflict", 2)]), True, DENIED),
        (function([pod()], warnings=[warning("Unhealthy", "probe")]), False, "Unhealthy: probe"),
    ],
)
def test_inspection_quotes_kubernetes(api, is_blocked, text):
    found = inspect(api)
    assert found.is_blocked is is_blocked
    assert text in found.detail


@pytest.mark.parametrize(
    "api",
    [
        function(failure=("ExitCode137", "Container failed with: ")),
        function(failure=("NotOwned", "There is an existing Deployment")),
        function(warnings=[warning("InternalError", DENIED, minutes=-1)]),
        function(warnings=[warning("InternalError", "Operation cannot be fulfilled")]),
    ],
    ids=["replaced pod", "deleted Service", "earlier Service", "write conflict"],
)
def test_outdated_failure_does_not_block(api):
    assert not inspect(api).is_blocked


def test_evicted_pod_neither_hides_a_quota_nor_prevents_the_retry():
    api = function([EVICTED], ("ExitCode137", "Container failed with: "))
    full = {"status": "False", "reason": "FailedCreate", "message": QUOTA}
    api.revision["status"]["conditions"].append({"type": "ResourcesAvailable"} | full)
    found = inspect(api, retry=0.0)
    assert found.is_blocked
    assert QUOTA in found.detail
    assert "delete" in api.calls


@pytest.mark.parametrize("has_replacement", [False, True])
@pytest.mark.parametrize(
    ("reason", "message"),
    [
        ("Evicted", "Pod was rejected: The node had condition: [DiskPressure]."),
        ("OutOfcpu", "Pod was rejected: Node didn't have enough resource: cpu"),
        ("UnexpectedAdmissionError", "Pod was rejected: Allocate failed"),
    ],
)
def test_newest_pod_that_the_kubelet_rejected_is_quoted(reason, message, has_replacement):
    pods = [evicted("earlier", minutes_ago=1), rejected(reason, message)]
    if has_replacement:
        pods.append(V1Pod(metadata=V1ObjectMeta(name="new"), status=V1PodStatus(phase="Pending")))
    found = inspect(function(pods))
    assert f"{reason}: {message}" in found.detail
    assert not found.is_blocked


@pytest.mark.parametrize(
    "pods", [[evicted("full", minutes_ago=60)], [evicted("full"), READY]], ids=["old", "replaced"]
)
def test_outdated_eviction_is_not_quoted(pods):
    assert inspect(function(pods)).detail == ""


def reject_route(api):
    """Give each Service a revision, and the Event that Knative posts only for its route."""

    async def list_warnings(_namespace, name):
        api.calls.append(f"events of {name}")
        return [warning("CreationFailed", NO_SERVICES)] if name in api.services else []

    api.list_warnings = list_warnings
    for service in api.services.values():
        service["metadata"]["creationTimestamp"] = CREATED.isoformat()
        service["status"] = {"latestCreatedRevisionName": "f-00001", "conditions": []}
        service["status"]["latestReadyRevisionName"] = "f-00001"


def test_rejected_route_is_quoted_and_retried():
    api = function()
    reject_route(api)
    assert NO_SERVICES in inspect(api, retry=0.0).detail
    assert "delete" in api.calls


def test_events_of_a_working_route_are_not_read():
    api = function()
    reject_route(api)
    api.services["f"]["status"]["conditions"] = [{"type": "RoutesReady", "status": "True"}]
    assert not inspect(api).is_blocked
    assert api.calls == ["get", "events of f-00001"]


def test_rejected_route_is_quoted_although_a_pod_is_ready():
    async def run():
        async with world(timing=replace(QUICK, ready=0.0)) as here:
            platform = await here.make()
            here.api.pods = [READY]
            reject_route(here.api)
            with pytest.raises(Unreachable):
                await platform.prepare(FUNCTION)
            return platform.trouble

    reason, message = asyncio.run(run())
    assert reason == "FunctionsNotStarting"
    assert NO_SERVICES in message


def test_detailed_event_is_preferred_to_later_summary():
    warnings = [warning("Failed", "Failed to pull x"), warning("Failed", "Error: ErrImagePull", 2)]
    assert "Failed to pull x" in inspect(function([STARTING], warnings=warnings)).detail


def test_diagnosis_degrades_without_optional_permissions():
    def refuse(verb, manifest):
        if verb in ("get revision", "list warnings"):
            raise refusal(403)

    failed, silent = function(failure=("FailedCreate", QUOTA)), function()
    failed.refuse = silent.refuse = refuse
    assert f"RevisionFailed: {QUOTA}" in inspect(failed).detail
    assert inspect(silent) == Inspection()


def test_rounds_share_one_inspection():
    api = function(failure=("FailedCreate", QUOTA))

    async def run():
        monitor = FunctionMonitor(api, "ns", "f", KnativeTiming(inspection=3600.0))
        return await asyncio.gather(*(monitor.inspect(4, True) for _ in range(200)))

    assert all(found.is_blocked for found in asyncio.run(run()))
    assert api.calls == ["get"]


@pytest.mark.parametrize(
    ("pods", "retry", "deleted"),
    [
        ([], 0.0, ["delete"]),
        ([], 3600.0, []),
        ([UNPULLED], 0.0, ["delete p"]),
        ([UNPULLED], 3600.0, []),
        ([UNPULLED, READY], 0.0, []),
        ([pod(conditions=NO_ROOM)], 0.0, []),
        ([pod(conditions=READY.status.conditions, deleted=CREATED)], 0.0, []),
    ],
)
def test_only_idle_function_in_backoff_is_replaced(pods, retry, deleted):
    api = function(pods, ("FailedCreate", QUOTA))
    inspect(api, retry=retry)
    assert [call for call in api.calls if call.startswith("delete")] == deleted


def test_recreation_aborts_requests_and_keeps_cause():
    async def run():
        reached, release = asyncio.Event(), asyncio.Event()

        async def respond(request):
            reached.set()
            await release.wait()
            return web.Response(body=RESULT)

        async with world(respond, timing=replace(QUICK, retry=0.0)) as here:
            platform, other = await here.make("a"), await here.make("b")
            call = asyncio.create_task(platform.invoke(Task(), 1))
            await reached.wait()
            fail_revision(here.api)
            for invocation in (call, other.invoke(Task(), 1)):
                with pytest.raises(Unreachable) as caught:
                    await invocation
                assert caught.value.prepare_anew
            await platform.prepare(FUNCTION)
            assert QUOTA in platform.trouble[1]
            release.set()
            await platform.invoke(Task(), 2)
            assert platform.trouble is None

    asyncio.run(run())


def test_queued_round_reports_cause():
    async def run():
        async with world() as here:
            first, second = await here.make("a"), await here.make("b")
            fail_revision(here.api)

            async def queue():
                async with second.turn("b"):
                    pytest.fail("the first round holds both slots")

            async with first.turn("a"), first.turn("a"):
                queued = asyncio.create_task(queue())
                while second.trouble is None:
                    await asyncio.sleep(0.01)
                queued.cancel()
                await asyncio.wait([queued])
            assert second.trouble[0] == "FunctionsNotStarting"
            assert QUOTA in second.trouble[1]

    asyncio.run(run())


@pytest.mark.parametrize("holder", ["own", "other"])
def test_other_rounds_are_blamed_only_if_they_hold_the_slots(holder):
    """After an OOM kill, a call keeps its slot without a request while it looks for the cause."""

    async def run():
        async with world(timing=replace(QUICK, cold_start=0.0)) as here:
            platforms = {"own": await here.make("a"), "other": await here.make("b")}
            own = platforms["own"]
            inspections = asyncio.Semaphore(0)

            async def inspect(*_):
                inspections.release()
                return Inspection(2)

            async def queue():
                async with own.turn("own"):
                    pytest.fail("both slots are taken")

            own._monitor.inspect = inspect
            async with platforms[holder].turn(holder), platforms[holder].turn(holder):
                queued = asyncio.create_task(queue())
                for _ in range(6):
                    await inspections.acquire()
                queued.cancel()
                await asyncio.wait([queued])
            return own.trouble

    assert ("maxConcurrency" in str(asyncio.run(run()))) == (holder == "other")


def test_cold_start_after_pause_is_not_blocked():
    async def run():
        async with world(timing=replace(QUICK, cold_start=0.0)) as here:
            platform = await here.make()
            platform._last_watched -= 120
            platform._wait = PodWait("f", here.functions.timing, platform._last_watched)
            here.api.pods = [STARTING]
            async with platform.turn("round"):
                while platform.trouble is None:
                    await asyncio.sleep(0.01)
            return platform.trouble

    reason, message = asyncio.run(run())
    assert reason == "Reducing"
    assert "ContainerCreating" in message


BLOCKED = Inspection(0, QUOTA, is_blocked=True)
SLOW = Inspection(0, "ContainerCreating")


@pytest.mark.parametrize(
    ("inspections", "reason", "text"),
    [
        ({3: BLOCKED}, "FunctionsNotStarting", QUOTA),
        ({3: BLOCKED, 40: SLOW}, "FunctionsNotStarting", QUOTA),
        ({3: BLOCKED, 70: SLOW}, "FunctionsNotStarting", "no ready pod: ContainerCreating"),
        ({3: BLOCKED, 40: Inspection(4)}, None, ""),
        ({3: SLOW}, None, ""),
        ({10: SLOW}, "Reducing", "ContainerCreating"),
        ({61: Inspection()}, "FunctionsNotStarting", "Service f has no ready pod"),
        ({900: Inspection(1, QUOTA)}, "Reducing", QUOTA),
    ],
)
def test_wait_is_blocked_only_without_ready_pod(inspections, reason, text):
    wait = PodWait("f", KnativeTiming(), 0.0)
    last = [wait.report(found, False, now) for now, found in inspections.items()][-1] or (None, "")
    assert last[0] == reason
    assert text in last[1]


def test_wait_behind_other_rounds_names_limit():
    reason, message = PodWait("f", KnativeTiming(), 0.0).report(Inspection(4), True, 900.0)
    assert reason == "Reducing"
    assert "maxConcurrency" in message


def test_foreign_message_is_escaped_and_bounded():
    assert one_line("a\n b\x1b[2J\u202ec") == r"a b\x1b[2J\u202ec"
    assert len(one_line("\x1b" * 10_000)) == 900


FOREIGN = 'Revision failed with message: There is an existing Deployment "d" that we do not own.'


def restore(api, reason, message):
    """Give the only Service the status that Knative reports beside restored objects."""
    [(name, service)] = api.services.items()
    failed = {"type": "ConfigurationsReady", "status": "False"}
    service["status"]["conditions"] = [failed | {"reason": reason, "message": message}]
    return name


@pytest.mark.parametrize(("reason", "message"), [("RevisionFailed", FOREIGN), ("NotOwned", "")])
def test_restored_function_gets_another_name(reason, message):
    async def run():
        async with world(timing=replace(QUICK, cold_start=0.0, ready=5.0)) as here:
            platform = await here.make()
            [first_name] = here.api.services
            for number in (2, 3):
                restore(here.api, reason, message)
                with pytest.raises(Unreachable):
                    await platform.prepare(FUNCTION)
                await platform.prepare(FUNCTION)
                assert list(here.api.services) == [f"{first_name}-{number}"]
                assert platform.trouble is None

    asyncio.run(run())


def test_function_keeps_its_name_while_garbage_is_collected():
    async def run():
        async with world(timing=replace(QUICK, cold_start=3600.0, ready=0.0)) as here:
            platform = await here.make()
            name = restore(here.api, "RevisionFailed", FOREIGN)
            with pytest.raises(Unreachable):
                await platform.prepare(FUNCTION)
            assert list(here.api.services) == [name]

    asyncio.run(run())
