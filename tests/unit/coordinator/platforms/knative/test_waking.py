"""Creating and waking a function before its round has work."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from aiohttp import web
from kubernetes.aio.client import ApiException
from support.knative_platform import FUNCTION, QUICK, refusal, refuse_zero_scale, world

from gradsharding._coordinator.platforms.knative.waking import (
    MAX_PODS,
    REPEAT_SECONDS,
    WINDOW_SECONDS,
    WakeBudget,
)

SERIES = 300
ONE = ("ns", "one")
OTHER = ("ns", "other")


@asynccontextmanager
async def cluster(timing=QUICK):
    """Yield a world whose ``requests`` lists what the function has received."""
    requests = []

    async def respond(request):
        requests.append((request.method, request.path))
        return web.Response(text="ok")

    async with world(respond, ready=False, timing=timing) as here:
        here.requests = requests
        yield here


def owners(api):
    [service] = api.services.values()
    return [owner["uid"] for owner in service["metadata"]["ownerReferences"]]


def test_round_uses_the_service_that_it_woke():
    async def scenario():
        async with cluster() as here:
            platform = await here.make()
            await platform.create_idle(FUNCTION)
            assert (len(here.api.services), here.requests) == (1, [])
            await platform.wake(FUNCTION)
            await platform.prepare(FUNCTION)
            return here

    here = asyncio.run(scenario())
    assert here.requests == [("GET", "/healthz")]
    assert [call for call in here.api.calls if call != "get"] == ["create"]


def test_waiting_rounds_share_one_request_and_do_not_become_owners():
    async def scenario():
        async with cluster() as here:
            platforms = [await here.make(f"uid-{number}") for number in range(SERIES)]
            await asyncio.gather(*(platform.create_idle(FUNCTION) for platform in platforms))
            await asyncio.gather(*(platform.wake(FUNCTION) for platform in platforms))
            return here

    here = asyncio.run(scenario())
    assert len(here.requests) == 1
    assert owners(here.api) == ["uid-0"]


@pytest.mark.parametrize(("idle_check", "reads"), [(3600, 0), (0, SERIES)])
def test_opening_rounds_share_a_recent_check_of_their_service(idle_check, reads):
    async def scenario():
        async with cluster(replace(QUICK, idle_check=idle_check)) as here:
            first = await here.make()
            await first.create_idle(FUNCTION)
            here.api.calls.clear()
            for number in range(SERIES):
                platform = await here.make(f"uid-{number}")
                await platform.create_idle(FUNCTION)
            return here.api.calls

    assert asyncio.run(scenario()) == ["get"] * reads


def test_wake_replaces_a_service_that_was_just_deleted():
    async def scenario():
        async with cluster() as here:
            platform = await here.make()
            await platform.create_idle(FUNCTION)
            here.api.services.clear()
            await platform.wake(FUNCTION)
            return len(here.api.services), len(here.requests)

    assert asyncio.run(scenario()) == (1, 1)


def test_series_with_functions_of_their_own_wake_few_pods():
    functions = [
        replace(FUNCTION, memory_mib=256 + number, max_concurrency=16, at_once=16)
        for number in range(SERIES)
    ]

    async def scenario():
        async with cluster() as here:
            platform = await here.make()
            await asyncio.gather(*map(platform.wake, functions))
            woken = len(here.requests)
            await platform.prepare(functions[0])
            await platform.wake(functions[-1])
            return woken, len(here.requests)

    assert asyncio.run(scenario()) == (MAX_PODS // 16, MAX_PODS // 16 + 1)


def test_function_with_work_is_left_alone():
    async def scenario():
        async with cluster() as here:
            working = await here.make("working")
            waiting = await here.make("waiting")
            await working.prepare(FUNCTION)
            async with working.turn("round"):
                await waiting.wake(FUNCTION)
            return here.requests

    assert asyncio.run(scenario()) == []


def test_service_that_must_start_a_pod_is_created_only_by_a_wake():
    async def scenario():
        async with cluster() as here:
            here.api.refuse = refuse_zero_scale
            platform = await here.make()
            await platform.create_idle(FUNCTION)  # the waker would log an error
            assert (here.api.services, platform.trouble) == ({}, None)
            await platform.wake(FUNCTION)
            return here

    here = asyncio.run(scenario())
    assert (len(here.api.services), len(here.requests)) == (1, 1)


def test_opening_rounds_share_a_recent_refusal_of_an_idle_service():
    async def scenario():
        async with cluster(replace(QUICK, idle_check=3600)) as here:
            here.api.refuse = refuse_zero_scale
            for number in range(SERIES):
                platform = await here.make(f"uid-{number}")
                await platform.create_idle(FUNCTION)
            return here.api.calls

    assert asyncio.run(scenario()).count("create") == 1


@pytest.mark.parametrize(
    ("action", "status", "message"),
    [
        ("create_idle", 400, "must not set the field(s): spec.template.spec.nodeSelector"),
        ("create_idle", 500, "cannot store autoscaling.knative.dev/initial-scale"),
        ("wake", 400, "no Service may set autoscaling.knative.dev/initial-scale"),
    ],
)
def test_other_failure_to_create_a_service_is_raised(action, status, message):
    def refuse(verb, manifest):
        if verb == "create":
            raise refusal(status, message)

    async def scenario():
        async with cluster() as here:
            here.api.refuse = refuse
            platform = await here.make()
            with pytest.raises(ApiException) as caught:
                await getattr(platform, action)(FUNCTION)
            return caught.value.status

    assert asyncio.run(scenario()) == status


def test_function_is_woken_again_after_a_pause():
    budget = WakeBudget()
    times = (0, REPEAT_SECONDS - 1, REPEAT_SECONDS)
    assert [budget.admit(ONE, MAX_PODS, now) for now in times] == [True, False, True]


def test_large_function_is_woken_alone_until_its_pods_go():
    budget = WakeBudget()
    assert budget.admit(ONE, 2 * MAX_PODS, 0)
    assert not budget.admit(OTHER, 1, WINDOW_SECONDS - 1)
    assert budget.admit(OTHER, 1, WINDOW_SECONDS)
