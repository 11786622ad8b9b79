"""A pod whose disk has failed is replaced, so that it does not get every retry."""

import asyncio
import json
from dataclasses import replace

import pytest
from aiohttp import web
from kubernetes.aio.client import V1PodSpec
from support.knative_platform import FUNCTION, QUICK, RESULT, Task, refusal, world
from support.parts_in_files import with_files
from support.pods import pod

from gradsharding._coordinator.platforms.base import DiskFailed, InvocationError, Unreachable

FAILURE = json.dumps({"error": "Read-only file system", "cause": "disk"})
HEALTHY = "healthy"


def on_node(name):
    found = pod()
    found.metadata.name = name
    found.spec = V1PodSpec(containers=[], node_name=f"node-of-{name}")
    return found


def invoke(responders, timing=QUICK, refuse=None):
    """Invoke once per responding pod. Return the errors, and the requests that delete pods."""
    remaining = iter(responders)

    async def respond(_request):
        name = next(remaining)
        if name == HEALTHY:
            return web.Response(body=RESULT)
        return web.Response(status=500, body=FAILURE, headers={"X-Reducer": name} if name else {})

    async def run():
        async with world(respond, ready=False, timing=timing) as here:
            here.api.pods = [on_node(name) for name in "abcd"]
            platform = await here.make()
            await platform.prepare(with_files(FUNCTION))
            here.api.refuse = refuse or here.api.refuse
            errors = []
            for _ in responders:
                try:
                    await platform.invoke(Task(), 1)
                except InvocationError as error:
                    errors.append(error)
            return errors, [call for call in here.api.calls if call.startswith(("drain", "delete"))]

    return asyncio.run(run())


def test_pod_is_drained_and_its_node_is_named():
    (error,), deletions = invoke(["b"])
    assert type(error) is DiskFailed
    assert "node-of-b" in error.detail
    assert deletions == ["drain b"]


@pytest.mark.parametrize(("stale_routing", "second"), [(3600.0, Unreachable), (0.0, DiskFailed)])
def test_replaced_pod_costs_no_attempt_while_routers_catch_up(stale_routing, second):
    errors, _ = invoke(["a", "a"], replace(QUICK, stale_routing=stale_routing))
    assert [type(error) for error in errors] == [DiskFailed, second]


def test_replacements_stop_if_every_disk_is_full():
    errors, deletions = invoke(["a", "b", "c", "c", "d"])
    assert [type(error) for error in errors] == [DiskFailed] * 5
    assert "node-of-d" in errors[-1].detail
    assert deletions == ["drain a", "drain b"]


def test_replacements_resume_after_a_pause():
    _, deletions = invoke(["a", "b", "c"], replace(QUICK, disk_retry=0.0))
    assert deletions == ["drain a", "drain b", "drain c"]


def test_replacements_resume_after_a_result():
    _, deletions = invoke(["a", "b", "c", HEALTHY, "c"])
    assert deletions == ["drain a", "drain b", "drain c"]


@pytest.mark.parametrize("name", ["", "operator"], ids=["older reducer", "another workload"])
def test_only_a_named_pod_of_the_function_is_replaced(name):
    errors, deletions = invoke([name, name])
    assert [type(error) for error in errors] == [DiskFailed] * 2
    assert deletions == []


def test_failures_count_if_the_pod_cannot_be_deleted():
    def refuse(verb, _manifest):
        if verb == "drain":
            raise refusal(403)

    errors, _ = invoke(["a", "a"], refuse=refuse)
    assert [type(error) for error in errors] == [DiskFailed] * 2
