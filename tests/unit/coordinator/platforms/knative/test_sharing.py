"""Many rounds that use one Knative Service at once."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from aiohttp import web
from kubernetes.aio.client import V1PodCondition
from support.knative_platform import FUNCTION, QUICK, Api, Task, refusal, world
from support.pods import pod

from gradsharding._coordinator.platforms.base import Throttled, Unreachable

UIDS = [str(number) for number in range(300)]
READY = pod(conditions=[V1PodCondition(type="Ready", status="True")])
UNWATCHED = replace(QUICK, inspection=3600.0, cold_start=3600.0)


class SlowApi(Api):
    """Creates a Service when ``proceed`` is set, and shows its address only in the next read."""

    def __init__(self):
        super().__init__("http://127.0.0.1:1/")
        self.creating = asyncio.Event()
        self.proceed = asyncio.Event()

    async def create_service(self, manifest):
        self.creating.set()
        await self.proceed.wait()
        return await super().create_service(manifest) | {"status": {}}


def owners(api):
    (service,) = api.services.values()
    return [owner["uid"] for owner in service["metadata"]["ownerReferences"]]


def test_burst_shares_one_write_and_one_poll_and_keeps_its_order():
    async def run():
        async with world(timing=UNWATCHED) as here:
            api = here.functions.api = SlowApi()
            api.proceed.set()
            prepared = []

            async def prepare(uid):
                await here.make(uid)
                prepared.append(uid)

            await asyncio.gather(*map(prepare, UIDS))
            assert api.calls == ["get", "create", "get"]
            assert prepared == owners(api) == UIDS

    asyncio.run(run())


@pytest.mark.parametrize(("is_cancelled", "expected"), [(False, "abc"), (True, "bc")])
def test_rounds_that_wait_behind_a_write_become_owners(is_cancelled, expected):
    async def run():
        async with world(timing=UNWATCHED) as here:
            api = here.functions.api = SlowApi()
            writer = asyncio.create_task(here.make("a"))
            in_batch = asyncio.create_task(here.make("b"))
            await api.creating.wait()
            late = asyncio.create_task(here.make("c"))
            await asyncio.sleep(0)
            if is_cancelled:
                writer.cancel()
            api.proceed.set()
            await asyncio.gather(in_batch, late)
            await asyncio.wait([writer])
            assert owners(api) == list(expected)

    asyncio.run(run())


@pytest.mark.parametrize(("earlier", "is_held"), [(1, False), (30, True)])
def test_only_a_crowded_service_pauses_between_writes(earlier, is_held):
    async def run():
        async with world(timing=replace(UNWATCHED, batch=3600.0)) as here:
            await asyncio.gather(*map(here.make, UIDS[:earlier]))
            late = asyncio.create_task(here.make("late"))
            for _ in range(20):
                await asyncio.sleep(0)
            assert late.cancel() is is_held
            await asyncio.wait([late])

    asyncio.run(run())


def test_conflict_with_knative_is_retried_at_once():
    conflicts = [refusal(409), refusal(409)]

    def refuse(verb, manifest):
        if verb == "patch" and conflicts:
            raise conflicts.pop()

    async def run():
        async with world() as here:
            here.api.refuse = refuse
            await here.make("a")
            await here.make("b")
            assert owners(here.api) == ["a", "b"]

    asyncio.run(run())


def test_burst_shares_one_failure():
    def refuse(verb, manifest):
        raise refusal(429)

    async def run():
        async with world() as here:
            here.api.refuse = refuse
            errors = await asyncio.gather(*map(here.make, UIDS), return_exceptions=True)
            assert {type(error) for error in errors} == {Unreachable}
            assert here.api.calls == ["get"]

    asyncio.run(run())


def test_recreated_service_keeps_its_running_owners():
    async def run():
        async with world() as here:
            await here.make("a")
            here.api.services.clear()
            await here.make("b")
            assert owners(here.api) == ["a", "b"]

    asyncio.run(run())


def test_one_shard_rounds_fill_all_slots():
    async def run():
        async with world(ready=False) as here, AsyncExitStack() as turns:
            for uid in UIDS[:16]:
                platform = await here.make(uid)
                await platform.prepare(replace(FUNCTION, max_concurrency=16, at_once=1))
                await turns.enter_async_context(platform.turn(uid))
            (slots,) = here.functions.slots.values()
            assert slots.in_use == 16

    asyncio.run(run())


def test_slots_follow_ready_pods_after_a_timeout_until_idle():
    async def run():
        async def respond(request):
            platform.trouble = stale = ("Reducing", "until the next inspection")
            while platform.trouble == stale:
                await asyncio.sleep(0.01)
            return web.Response(status=504)

        async with world(respond, ready=False) as here:
            here.api.pods = [READY]
            platform = await here.make()
            await platform.prepare(replace(FUNCTION, max_concurrency=16))
            async with platform.turn("a"), platform.turn("a"):
                with pytest.raises(Throttled):
                    await platform.invoke(Task(), 1)
                (slots,) = here.functions.slots.values()
                assert slots.limit == 2
                here.api.pods = [READY, READY]
                async with platform.turn("a"):
                    assert slots.limit == 3
            async with platform.turn("a"):
                assert slots.limit == 16

    asyncio.run(run())


def test_spare_capacity_needs_an_idle_pod_a_free_slot_and_no_recent_shortage():
    async def until(condition):
        while not condition():
            await asyncio.sleep(0.01)

    async def run():
        async with world(ready=False) as here:
            here.api.pods = [READY]
            platform = await here.make()
            await platform.prepare(replace(FUNCTION, max_concurrency=3))
            async with platform.turn("a"):
                assert not platform.has_spare_capacity(0)
                async with platform.turn("a"):
                    platform.trouble = stale = ("Reducing", "until the next inspection")
                    await until(lambda: platform.trouble != stale)
                    here.api.pods = [READY] * 4
                    await until(lambda: platform.has_spare_capacity(0))
                    assert not platform.has_spare_capacity(3600)
                    async with platform.turn("b"):
                        assert not platform.has_spare_capacity(0)

    asyncio.run(run())
