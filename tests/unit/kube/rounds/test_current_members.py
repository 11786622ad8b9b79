"""A round closes with its series' members, whenever the series hands them over."""

import asyncio
import time

from support.inline_platform import InlinePlatform
from support.member_series import members
from support.memory_store import MemoryStore
from support.round_kit import manifest, tensors, upload

from gradsharding.kube.rounds.reconciler import RoundReconciler
from gradsharding.kube.runtime.driver_factory import DriverFactory
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.series.owned_rounds import members_due
from gradsharding.platforms.knative.service import PodSettings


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
        factory = DriverFactory(
            Settings(PodSettings("image"), ("store.test",), ambient_credentials=True),
            secrets=None,
            api_servers=set(),
            bucket=lambda *_: bucket,
            platform=lambda *_: InlinePlatform(bucket.origin),
            resolve=lambda _host: [],
            check_store=lambda *_: None,
            ambient=lambda: None,
            clock=time.time,
        )
        reconciler = RoundReconciler(
            body, factory, Metrics(), lambda *_: None, OperatorTiming(), members_due=read_series
        )
        assert asyncio.run(finish(reconciler))["members"] == ["1", "2"]
