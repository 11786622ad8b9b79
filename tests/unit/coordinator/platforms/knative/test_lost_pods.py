"""Function pods on a dead node are replaced, and their invocations are retried."""

import asyncio
from datetime import UTC, datetime

import pytest
from aiohttp import web
from kubernetes.aio.client import V1PodCondition, V1PodReadinessGate, V1PodSpec, V1PodStatus
from support.knative_platform import RESULT, Api, Task, refusal, world
from support.pods import pod

from gradsharding._coordinator.execution.retries import Limits, ShardState, after
from gradsharding._coordinator.platforms.base import NodeLost
from gradsharding._coordinator.platforms.knative.lost_pods import LostPods
from gradsharding._coordinator.platforms.knative.timing import KnativeTiming

READY = {"Ready": "True", "ContainersReady": "True"}
STARTING = {"Ready": "False", "ContainersReady": "False"}
LOST = {"Ready": "False", "ContainersReady": "True"}


def placed(name, node, statuses, grace=None, gates=None):
    conditions = [V1PodCondition(type=kind, status=status) for kind, status in statuses.items()]
    found = pod(conditions=conditions, deleted=None if grace is None else datetime.now(UTC))
    found.metadata.name = name
    found.metadata.uid = name
    found.metadata.deletion_grace_period_seconds = grace
    found.spec = V1PodSpec(containers=[], node_name=node, readiness_gates=gates)
    return found


def unacknowledged(name, node="a"):
    found = placed(name, node, {})
    found.status = V1PodStatus(phase="Pending")
    return found


def inspect(listings, api=None):
    """Return the deleted pods and the reported losses. ``listings`` maps times to pods."""
    api = api or Api()
    losses = []
    lost_pods = LostPods(api, "ns", KnativeTiming(), losses.append)
    for now, pods in listings.items():
        asyncio.run(lost_pods.remove(pods, now))
    return [call.removeprefix("delete ") for call in api.calls], losses


def test_all_pods_of_dead_node_are_deleted():
    pods = [placed("lost", "a", LOST), placed("new", "a", STARTING), placed("well", "b", READY)]
    assert inspect({0: pods}) == (["lost", "new"], [["a"]])


def test_evicted_pod_is_lost_too():
    assert inspect({0: [placed("p", "a", LOST, grace=300)]}) == (["p"], [["a"]])


@pytest.mark.parametrize(
    "spared",
    [
        placed("p", "a", STARTING),
        placed("p", "a", STARTING, grace=300),
        placed("p", "a", LOST, gates=[V1PodReadinessGate(condition_type="mesh")]),
        placed("p", "a", LOST, grace=0),
        unacknowledged("p", node=None),
    ],
    ids=["starting", "draining", "readiness gate", "deleted before a restart", "unscheduled"],
)
def test_other_unready_pods_are_spared(spared):
    assert inspect({0: [spared], 1000: [spared]}) == ([], [])


def test_failed_deletion_is_repeated_without_blaming_returned_node():
    class Busy(Api):
        async def delete_pod(self, namespace, name):
            await super().delete_pod(namespace, name)
            raise refusal(429)

    old = placed("old", "a", LOST)
    listings = {0: [old], 3: [old, placed("new", "a", READY)]}
    assert inspect(listings, Busy()) == (["old", "old"], [["a"]])


def test_node_can_be_lost_twice():
    listings = {0: [placed("p", "a", LOST)], 3: [placed("q", "a", LOST)]}
    assert inspect(listings) == (["p", "q"], [["a"], ["a"]])


def test_loss_is_reported_if_inspecting_round_is_cancelled():
    class Cancelling(Api):
        async def delete_pod(self, namespace, name):
            raise asyncio.CancelledError

    losses = []
    lost_pods = LostPods(Cancelling(), "ns", KnativeTiming(), losses.append)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(lost_pods.remove([placed("p", "a", LOST)], 0))
    assert losses == [["a"]]


def test_unacknowledged_pods_are_replaced_with_growing_timeout():
    first = [unacknowledged("first")]
    second = [unacknowledged("second")]
    listings = {0: first, 19: first, 21: first, 30: second, 69: second}
    assert inspect(listings) == (["first"], [])
    assert inspect(listings | {71: second}) == (["first", "second"], [])


def test_unacknowledged_pod_is_spared_beside_ready_one():
    pods = [unacknowledged("p"), placed("q", "b", READY)]
    assert inspect({0: pods, 1000: pods}) == ([], [])


def test_loss_aborts_requests_of_all_rounds():
    async def run():
        reached = asyncio.Barrier(3)
        release = asyncio.Event()

        async def respond(request):
            if not release.is_set():
                await reached.wait()
            await release.wait()
            return web.Response(body=RESULT)

        async with asyncio.timeout(30), world(respond) as here:
            platforms = [await here.make("a"), await here.make("b")]
            calls = [asyncio.create_task(platform.invoke(Task(), 1)) for platform in platforms]
            await reached.wait()
            here.api.pods = [placed("p", "worker-2", LOST)]
            for call in calls:
                with pytest.raises(NodeLost, match="worker-2"):
                    await call
            release.set()
            assert (await platforms[0].invoke(Task(), 2)).bytes_read == 7

    asyncio.run(run())


def test_loss_is_retried_at_once_and_outside_backoff_limit():
    limits = Limits(256, 300, backoff_limit=1, max_concurrency=4)
    state = after(ShardState(waits=8), NodeLost("a"), None, limits, now=0.0, jitter=0.5)
    assert state == ShardState(tries=0, waits=1, not_before=limits.pauses.first)
