"""A round closes with its series' members, whenever the series hands them over."""

import asyncio
import time

import pytest
from support.inline_platform import InlinePlatform
from support.member_series import members
from support.memory_store import MemoryStore
from support.round_kit import manifest, tensors, upload

from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding._coordinator.rounds.state.step import RoundPhase
from gradsharding.kube.rounds.reconciler import RoundReconciler
from gradsharding.kube.rounds.status import parse_time
from gradsharding.kube.runtime.driver_factory import DriverFactory
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.series.owned_rounds import members_due


def factory_for(bucket, clock):
    return DriverFactory(
        Settings(PodSettings("image"), ("store.test",), ambient_credentials=True),
        secrets=None,
        api_servers=set(),
        bucket=lambda *_: bucket,
        platform=lambda *_: InlinePlatform(bucket.origin),
        resolve=lambda _host: [],
        check_store=lambda *_: None,
        ambient=lambda: None,
        clock=clock,
    )


def test_member_removed_while_the_series_is_read_does_not_count():
    series, body = {"spec": {"members": members("12")}}, manifest()
    body["spec"]["members"] = members("123")
    body["metadata"] |= {"namespace": "ns", "uid": "1", "creationTimestamp": "2026-11-01T09:00:00Z"}

    async def read_series(round_):
        body["spec"] = {**body["spec"], **series["spec"]}  # Kopf updates its object in place
        return members_due(series, round_)

    async def finish(reconciler):
        while not (finished := (await reconciler.step(body, {})).observed.finished):
            await reconciler.wait(0.01)
        return finished.document

    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for number in (1, 2, 3):
            upload(bucket, f"{number}.safetensors", tensors(number))
        factory = factory_for(bucket, time.time)
        reconciler = RoundReconciler(
            body, factory, Metrics(), lambda *_: None, OperatorTiming(), members_due=read_series
        )
        assert asyncio.run(finish(reconciler))["members"] == ["1", "2"]


@pytest.mark.parametrize("outage", [5, 5000])
def test_failed_read_after_a_restart_extends_the_deadline_only_by_the_outage(outage):
    created = "2026-11-01T09:00:00Z"
    body = manifest(updates_minCount=1, updates_maxCount=2, updates_deadlineSeconds=3600)
    body["metadata"] |= {"namespace": "ns", "uid": "1", "creationTimestamp": created}
    now = parse_time(created) + 3500
    errors = [TimeoutError(), TimeoutError()]

    async def read_series(_round):
        if errors:
            raise errors.pop()

    async def phases_after(reconciler, pauses):
        nonlocal now
        phases = []
        for seconds in pauses:
            now += seconds
            phases.append((await reconciler.step(body, {})).observed.phase)
        await reconciler.stop()
        return phases

    with MemoryStore() as store:
        bucket = store.bucket("federation")
        upload(bucket, "1.safetensors", tensors(1))
        factory = factory_for(bucket, lambda: now)
        reconciler = RoundReconciler(
            body, factory, Metrics(), lambda *_: None, OperatorTiming(), members_due=read_series
        )
        *waiting, last = asyncio.run(phases_after(reconciler, [0, outage, 0, 99, 2]))
    assert set(waiting) == {RoundPhase.COLLECTING}
    assert last is not RoundPhase.COLLECTING
