"""The Knative platform against a scripted function and an in-memory API."""

import asyncio
import gzip
import os
import socket
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import aiohttp
import pytest
from aiohttp import web
from kubernetes.aio.client import (
    ApiException,
    V1ContainerState,
    V1ContainerStateTerminated,
    V1ContainerStatus,
    V1ObjectMeta,
    V1Pod,
    V1PodCondition,
    V1PodStatus,
)
from support.knative_platform import FUNCTION, QUICK, RESULT, Api, Task, refusal, world

from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    InvocationError,
    OutOfMemory,
    StoreFailed,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding._coordinator.platforms.knative.api import KnativeApi
from gradsharding._coordinator.platforms.knative.functions import KnativeFunctions
from gradsharding._coordinator.platforms.knative.platform import KnativePlatform
from gradsharding._coordinator.platforms.knative.service import LAST_USED, PodSettings
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import Outcome


def killed_pod(name="p", uid="uid"):
    ended = V1ContainerState(
        terminated=V1ContainerStateTerminated(exit_code=137, reason="OOMKilled")
    )
    status = V1ContainerStatus(
        name="reducer",
        state=ended,
        last_state=None,
        restart_count=0,
        image="i",
        image_id="",
        ready=False,
    )
    return V1Pod(
        metadata=V1ObjectMeta(name=name, uid=uid), status=V1PodStatus(container_statuses=[status])
    )


def invoke(status, body=b"", headers=None, pods=()):
    """Invoke a function with a fixed response; return the API and the result or error."""

    async def run():
        async def respond(request):
            return web.Response(status=status, body=body, headers=headers)

        async with world(respond) as here:
            here.api.pods = list(pods)
            platform = await here.make()
            try:
                return here.api, await platform.invoke(Task(), 1)
            except Exception as error:  # noqa: BLE001 - the test looks at it
                return here.api, error

    return asyncio.run(run())


# Responses


def test_successful_response():
    _, result = invoke(200, RESULT, {"X-Reducer": "pod-1"})
    assert (result.outcome, result.bytes_read) == (Outcome.DONE, 7)
    assert (result.runtime.platform, result.runtime.request_id) == ("knative", "pod-1")


@pytest.mark.parametrize(
    ("status", "body", "kind", "text"),
    [
        (200, b"hello", FunctionFailed, "invalid result"),
        (200, b"{}", FunctionFailed, "invalid result"),
        (404, b"", Unreachable, "404"),
        (502, b"dial tcp: connection refused", Unreachable, "restarting"),
        (502, b"timed out dialing after 19.2s", Unreachable, "502"),
        (502, b"dial tcp: connect: no route to host", Unreachable, "502"),
        (502, b"read tcp: read: connection timed out", Unreachable, "502"),
        (502, b"read tcp: read: no route to host", Unreachable, "502"),
        (502, b"read tcp: read: network is unreachable", Unreachable, "502"),
        (502, b"read tcp: read: connection reset by peer", FunctionFailed, "502"),
        (502, b"EOF", FunctionFailed, "502"),
        (503, b"queue full", Throttled, "503"),
        (504, b"activator request timeout", TimedOut, "of its 300 s"),
        (500, b'{"error": "OutOfMemory: no thread"}', OutOfMemory, "no thread"),
        (500, b'{"error": "a bug"}', FunctionFailed, "a bug"),
        (400, b'{"error": "task.parts: missing"}', FunctionFailed, "task.parts: missing"),
        (500, b'{"error": "507", "cause": "store"}', StoreFailed, "507"),
        (500, b"<html>", FunctionFailed, "unexpected"),
        (301, b"", FunctionFailed, "HTTP 301"),
    ],
)
def test_failure_is_classified(status, body, kind, text):
    _, error = invoke(status, body, {"Location": "http://127.0.0.1:1/"} if status == 301 else None)
    assert type(error) is kind
    assert text in error.detail


@pytest.mark.parametrize(("timeout_seconds", "names_ingress"), [(300, True), (0, False)])
def test_only_an_early_504_names_the_ingress(timeout_seconds, names_ingress):
    async def run():
        async def respond(request):
            return web.Response(status=504, body=b"upstream request timeout")

        async with world(respond, ready=False) as here:
            platform = await here.make()
            await platform.prepare(replace(FUNCTION, timeout_seconds=timeout_seconds))
            with pytest.raises(TimedOut, match=r"after \d+ s") as caught:
                await platform.invoke(Task(), 1)
        return caught.value

    error = asyncio.run(run())
    assert ("ingress" in error.detail) == bool(error.remedy) == names_ingress


def test_timeout_while_waiting_for_pod_is_throttling():
    """Knative's timeout starts when the request is sent, even if no node has room for a pod."""

    async def run():
        async def respond(request):
            await asyncio.sleep(0.2)
            return web.Response(status=504, body=b"activator request timeout")

        async with world(respond) as here:
            platform = await here.make()
            async with platform.turn("round"):
                with pytest.raises(Throttled, match="too few pods"):
                    await platform.invoke(Task(), 1)

    asyncio.run(run())


@pytest.mark.parametrize(("minutes", "deleted"), [(5, 0), (12, 1)])
def test_service_past_progress_deadline_is_deleted(minutes, deleted):
    class NotReady(Api):
        def _store(self, manifest, meta):
            body = super()._store(manifest, meta)
            made = datetime.now(UTC) - timedelta(minutes=minutes)
            body["metadata"]["creationTimestamp"] = made.isoformat()
            return body | {"status": {"observedGeneration": 1}}

    async def run():
        api = NotReady()
        async with aiohttp.ClientSession() as session:
            functions = KnativeFunctions(
                api, session, PodSettings("image"), timing=KnativeTiming(ready=0.0)
            )
            with pytest.raises(Unreachable):
                await KnativePlatform(functions, "ns", {"uid": "u"}).prepare(FUNCTION)
        return api.calls.count("delete")

    assert asyncio.run(run()) == deleted


def test_a_redirect_is_not_followed():
    async def run():
        seen = []

        async def respond(request):
            seen.append(request.path)
            return web.Response(status=307, headers={"Location": "/elsewhere"})

        async with world(respond) as here:
            platform = await here.make()
            with pytest.raises(FunctionFailed):
                await platform.invoke(Task(), 1)
        return seen

    assert asyncio.run(run()) == ["/"]


def test_oom_is_reported_if_pod_deletion_fails(monkeypatch):
    async def busy(self, namespace, name):
        raise TimeoutError

    monkeypatch.setattr(Api, "delete_pod", busy)
    _, error = invoke(502, b"EOF", pods=[killed_pod()])
    assert type(error) is OutOfMemory


def test_oom_is_reported_once_and_pod_is_deleted():
    api, error = invoke(502, b"EOF", pods=[killed_pod()])
    assert type(error) is OutOfMemory
    assert "256 MiB" in error.detail
    assert error.request_id == "p"
    assert error.memory_cap == "kubernetes"
    assert "delete p" in api.calls

    async def two_calls():
        async def respond(request):
            return web.Response(status=502, body=b"EOF")

        async with world(respond) as here:
            here.api.pods = [killed_pod()]
            platform = await here.make()
            return await asyncio.gather(
                *(platform.invoke(Task(), 1) for _ in range(2)), return_exceptions=True
            )

    assert [type(error) for error in asyncio.run(two_calls())].count(OutOfMemory) == 1


@pytest.mark.parametrize(("leaving", "kind"), [(60.0, Unreachable), (0.0, FunctionFailed)])
def test_request_to_terminating_pod_is_unreachable(leaving, kind):
    """The router may still send requests to a pod for a while after its deletion."""

    async def one_after_another():
        async def respond(request):
            return web.Response(status=502, body=b"EOF")

        async with world(respond, timing=replace(QUICK, stale_routing=leaving)) as here:
            here.api.pods = [killed_pod()]
            platform = await here.make()
            ends = []
            for number in (1, 2):
                with pytest.raises(InvocationError) as end:
                    await platform.invoke(Task(), number)
                ends.append(end.type)
            return ends

    assert asyncio.run(one_after_another()) == [OutOfMemory, kind]


def test_no_connection():
    async def run():
        async with world() as here:
            with pytest.raises(Unreachable, match="ClientConnectorError"):
                await (await here.make()).invoke(Task(), 1)

    asyncio.run(run())


def test_connect_timeout_is_unreachable():
    """A full accept queue drops connection attempts, like a dead node."""

    async def run():
        with socket.socket() as deaf, socket.socket() as first:
            deaf.bind(("127.0.0.1", 0))
            deaf.listen(0)
            first.connect(deaf.getsockname())
            async with world(timing=replace(QUICK, connect=0.1)) as here:
                here.api.url = "http://127.0.0.1:{1}/".format(*deaf.getsockname())
                with pytest.raises(Unreachable, match=r"connect.*0\.1 s"):
                    await (await here.make()).invoke(Task(), 1)

    asyncio.run(run())


def test_invocations_share_one_pod_watcher():
    async def run():
        waiting, release = [], asyncio.Event()

        async def respond(request):
            waiting.append(request)
            await release.wait()
            return web.Response(body=RESULT)

        async with world(respond) as here:
            platform = await here.make()
            calls = [asyncio.create_task(platform.invoke(Task(), 1)) for _ in range(5)]
            while len(waiting) < 5:
                await asyncio.sleep(0.01)
            watchers = [t for t in asyncio.all_tasks() if "_watch_start" in repr(t.get_coro())]
            release.set()
            await asyncio.gather(*calls)
            assert len(watchers) == 1
            with pytest.raises(asyncio.CancelledError):
                await watchers[0]

    asyncio.run(run())


def test_response_timeout():
    timing = replace(QUICK, startup=0.2, margin=0.1)

    async def run():
        release = asyncio.Event()

        async def respond(request):
            await release.wait()
            return web.Response()

        async with world(respond, timing=timing) as here:
            platform = await here.make()
            await platform.prepare(replace(FUNCTION, timeout_seconds=0))
            with pytest.raises(TimedOut, match=" 0 s"):
                await platform.invoke(Task(), 1)
            release.set()

    asyncio.run(run())


# The request


def test_large_task_is_gzipped_and_oversized_task_rejected():
    async def run():
        got = []

        async def respond(request):
            got.append(
                (request.method, request.headers.get("Content-Encoding"), await request.read())
            )
            return web.Response(body=RESULT)

        big = b'{"x":"' + b"y" * (300 << 10) + b'"}'
        async with world(respond) as here:
            platform = await here.make()
            await platform.invoke(Task(body=b"{}"), 1)
            await platform.invoke(Task(body=big), 1)
            with pytest.raises(RoundFailed) as caught:
                await platform.invoke(Task(body=os.urandom(6 << 20)), 1)
        assert got[0] == ("POST", None, b"{}")
        method, encoding, body = got[1]
        assert (method, encoding) == ("POST", "gzip")
        assert body == big or gzip.decompress(body) == big
        assert len(got) == 2
        assert caught.value.reason == "TaskTooLarge"
        assert "2 updates, 1 parts" in caught.value.message

    asyncio.run(run())


def test_concurrency_limit_is_shared_by_rounds():
    async def run():
        now, most, release = 0, 0, asyncio.Event()

        async def respond(request):
            nonlocal now, most
            now += 1
            most = max(most, now)
            if now == 2:
                release.set()
            await release.wait()
            await asyncio.sleep(0)
            now -= 1
            return web.Response(body=RESULT)

        async with world(respond) as here:
            rounds = [await here.make(uid) for uid in ("a", "b", "c")]

            async def call(platform, round_):
                async with platform.turn(round_):
                    await platform.invoke(Task(round_), 1)

            await asyncio.gather(*(call(p, str(i)) for i, p in enumerate(rounds) for _ in range(3)))
            (slots,) = here.functions.slots.values()
        assert (most, slots.in_use) == (2, 0)

    asyncio.run(run())


def test_cancellation_closes_connection():
    async def run():
        reached, hung_up = asyncio.Event(), asyncio.Event()

        async def respond(request):
            reached.set()
            while request.transport is not None:
                await asyncio.sleep(0.01)
            hung_up.set()
            return web.Response()

        async with world(respond) as here:
            call = asyncio.create_task((await here.make()).invoke(Task(), 1))
            await reached.wait()
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            await asyncio.wait_for(hung_up.wait(), 30)

    asyncio.run(run())


def test_pod_problem_is_reported_during_invocation():
    async def run():
        release = asyncio.Event()

        async def respond(request):
            await release.wait()
            return web.Response(body=RESULT)

        async with world(respond) as here:
            condition = V1PodCondition(
                type="PodScheduled", status="False", message="0/1 nodes: no memory"
            )
            here.api.pods = [
                V1Pod(metadata=V1ObjectMeta(name="p"), status=V1PodStatus(conditions=[condition]))
            ]
            platform = await here.make()
            call = asyncio.create_task(platform.invoke(Task(), 1))
            while not platform.trouble:
                await asyncio.sleep(0.01)
            reason, why = platform.trouble
            assert reason == "FunctionsNotStarting"
            assert "cannot be scheduled: 0/1 nodes" in why
            release.set()
            await call
            assert platform.trouble is None

    asyncio.run(run())


# The Service


def test_created_once_then_shared():
    async def run():
        async with world() as here:
            await here.make("a")
            assert here.api.calls == ["get", "create"]
            await here.make("a")
            assert here.api.calls == ["get", "create", "get"], "nothing to change"
            await here.make("b")
            assert here.api.calls[3:] == ["get", "patch"]
            (service,) = here.api.services.values()
            assert [owner["uid"] for owner in service["metadata"]["ownerReferences"]] == ["a", "b"]

    asyncio.run(run())


def test_finished_rounds_are_removed_from_owners():
    async def run():
        async with world() as here:
            here.functions.is_running = lambda uid: uid != "a"
            await here.make("a")
            await here.make("b")
            (service,) = here.api.services.values()
            assert [owner["uid"] for owner in service["metadata"]["ownerReferences"]] == ["b"]

    asyncio.run(run())


def test_modified_or_stale_service_is_patched():
    async def run():
        async with world() as here:
            await here.make()
            (service,) = here.api.services.values()
            service["spec"]["template"]["spec"]["timeoutSeconds"] = 7
            await here.make()
            (service,) = here.api.services.values()
            assert service["spec"]["template"]["spec"]["timeoutSeconds"] == 300
            service["metadata"]["annotations"][LAST_USED] = "2026-01-01T00:00:00Z"
            await here.make()
            (service,) = here.api.services.values()
            used = datetime.fromisoformat(service["metadata"]["annotations"][LAST_USED])
            assert (datetime.now(UTC) - used).total_seconds() < 60
            service["spec"]["traffic"] = [{"percent": 100}]  # server defaults need no patch
            calls = len(here.api.calls)
            await here.make()
            assert here.api.calls[calls:] == ["get"]

    asyncio.run(run())


def prepare(refuse):
    """Return the error that ``prepare`` raises under ``refuse``, and the API."""

    async def run():
        async with world(ready=False) as here:
            here.api.refuse = refuse
            platform = await here.make()
            try:
                await platform.prepare(FUNCTION)
            except Exception as error:  # noqa: BLE001 - the test looks at it
                return error, here.api
            return None, here.api

    return asyncio.run(run())


def refusing(verb, error):
    def refuse(requested, manifest):
        if requested == verb:
            raise error

    return refuse


@pytest.mark.parametrize("status", [400, 403, 422])  # Knative's, and those of admission policies
def test_initial_scale_falls_back(status):
    def refuse(verb, manifest):
        scale = "autoscaling.knative.dev/initial-scale"
        if (
            verb == "create"
            and manifest["spec"]["template"]["metadata"]["annotations"][scale] == "0"
        ):
            raise refusal(
                status, "admission webhook: invalid value: 0: autoscaling.knative.dev/initial-scale"
            )

    error, api = prepare(refuse)
    assert error is None
    assert api.calls == ["get", "create", "get", "create"]


def test_missing_pull_secret_is_reported_until_created():
    async def run():
        async with world(ready=False) as here:
            here.functions.pods = PodSettings("image", pull_secrets=("first", "second"))
            here.api.secrets = {"first"}
            platform = await here.make()
            with pytest.raises(Unreachable, match="second") as caught:
                await platform.prepare(FUNCTION)
            assert platform.trouble == ("PullSecretMissing", caught.value.detail)
            for named in ("second", "namespace ns", "GRADSHARDING_FUNCTION_PULL_SECRETS"):
                assert named in caught.value.detail
            assert here.api.calls == [], "no Service that cannot run"
            here.api.secrets.add("second")
            await platform.prepare(FUNCTION)
            assert platform.trouble is None
            assert here.api.calls == ["get", "create"]

    asyncio.run(run())


@pytest.mark.parametrize(("status", "lacks"), [(200, False), (403, False), (404, True)])
def test_unreadable_secret_counts_as_present(status, lacks):
    class Core:
        async def read_namespaced_secret(self, name, namespace, **options):
            assert (name, namespace) == ("registry", "ns")
            if status != 200:
                raise ApiException(status=status)

    api = object.__new__(KnativeApi)
    api._core = Core()
    assert asyncio.run(api.lacks_secret("ns", "registry")) is lacks


NO_FIELD = "admission webhook denied the request: must not set the field(s): spec.template.spec."


@pytest.mark.parametrize(
    ("verb", "refused", "reason", "text"),
    [
        ("get", refusal(404, "the server could not find the requested resource"), "RuntimeUnavailable", "kubectl get crd"),
        ("create", refusal(403, "services is forbidden"), "Forbidden", "services is forbidden"),
        ("create", refusal(400, "webhook: expected 0 <= 900 <= 600: spec.timeoutSeconds"), "TimeoutNotAllowed",
         "max-revision-timeout-seconds"),
        ("create", refusal(400, NO_FIELD + "nodeSelector"), "FeatureDisabled", "kubernetes.podspec-nodeselector"),
        ("create", refusal(400, "webhook: spec.timeoutSeconds"), "TimeoutNotAllowed", "spec.config.defaults"),
        ("create", refusal(400, NO_FIELD + "nodeSelector"), "FeatureDisabled", "spec.config.features"),
        ("create", refusal(400, NO_FIELD + "tolerations"), "FeatureDisabled", "kubernetes.podspec-tolerations"),
        (
            "create",
            refusal(400, NO_FIELD + "affinity, spec.template.spec.priorityClassName, spec.template.spec.topologySpreadConstraints"),
            "FeatureDisabled",
            "kubernetes.podspec-affinity, kubernetes.podspec-priorityclassname, kubernetes.podspec-topologyspreadconstraints",
        ),
        ("create", refusal(403, "ValidatingAdmissionPolicy 'p' denied request: no owner"), "FunctionRejected", "commonLabels"),
        ("create", refusal(400, 'admission webhook "p" denied the request: no timeout label'), "FunctionRejected", "no timeout label"),
        ("create", refusal(400, 'admission webhook "webhook.serving.knative.dev" denied the request: timeoutSeconds'),
         "TimeoutNotAllowed", "config-defaults"),
        ("create", refusal(422, "something else"), "FunctionRejected", "something else"),
    ],
)  # fmt: skip
def test_permanent_api_errors_fail_round(verb, refused, reason, text):
    error, _ = prepare(refusing(verb, refused))
    assert isinstance(error, RoundFailed)
    assert error.reason == reason
    assert text in error.message


@pytest.mark.parametrize(
    ("verb", "refused"),
    [
        ("create", refusal(409, "already exists")),
        ("create", refusal(500, "etcd")),
        (
            "create",
            refusal(
                500,
                'failed calling webhook "w": Post "https://webhook/defaulting?timeout=10s": refused',
            ),
        ),
        ("create", refusal(504, "request did not complete within requested timeout")),
        ("create", refusal(403, 'services "f" is forbidden: exceeded quota: functions, used: 3')),
        ("create", refusal(404, 'services "reducer" not found', name="reducer")),
        ("get", refusal(429, "slow down")),
        ("get", aiohttp.ClientConnectionError("secret detail")),
        ("get", TimeoutError()),
    ],
)
def test_transient_api_errors_are_retryable(verb, refused):
    error, _ = prepare(refusing(verb, refused))
    assert isinstance(error, Unreachable)
    assert "secret detail" not in error.detail


def test_exhausted_quota_is_reported():
    async def run():
        async with world(ready=False) as here:
            here.api.refuse = refusing("create", refusal(403, "exceeded quota: functions, used: 3"))
            platform = await here.make()
            with pytest.raises(Unreachable):
                await platform.prepare(FUNCTION)
            assert "exceeded quota: functions, used: 3" in platform.trouble[1]

    asyncio.run(run())


def test_a_service_without_an_address():
    class NotReady(Api):
        def _store(self, manifest, meta):
            body = super()._store(manifest, meta)
            conditions = [
                {
                    "type": "Ready",
                    "status": "False",
                    "reason": "RevisionFailed",
                    "message": "no image",
                }
            ]
            body["status"] = {"observedGeneration": 1, "conditions": conditions}
            return body

    async def run():
        async with aiohttp.ClientSession() as session:
            platform = KnativePlatform(
                KnativeFunctions(
                    NotReady(), session, PodSettings("image"), timing=KnativeTiming(ready=0.0)
                ),
                "ns",
                {"uid": "u"},
            )
            with pytest.raises(Unreachable, match="RevisionFailed: no image"):
                await platform.prepare(FUNCTION)
            assert "no image" in platform.trouble[1]

    asyncio.run(run())
