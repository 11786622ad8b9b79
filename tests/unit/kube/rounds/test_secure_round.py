"""The operator shows a secure round's phase, and polls it without burdening the Kubernetes API."""

import asyncio
import itertools
import time

from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import PREFIX
from support.secure_kit import make_roster
from support.secure_rounds import Sites, resource

from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.secure.phases import Phase
from gradsharding.kube.rounds.reconciler import RoundReconciler
from gradsharding.kube.rounds.status import find_condition, must_write, project
from gradsharding.kube.runtime.driver_factory import DriverFactory
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.runtime.timing import OperatorTiming


def test_phases_are_polled_between_reconciliations_and_shown_in_the_status():
    roster, series_reads, statuses = make_roster("abcd"), [], [{}]
    body = resource(roster)
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    body["metadata"] |= {"namespace": "ns", "uid": "1", "creationTimestamp": created}

    async def read_series(round_):
        series_reads.append(round_)

    async def reconcile(reconciler):
        observed = (await reconciler.step(body, statuses[-1])).observed
        statuses.append(project(statuses[-1], observed, body["spec"], 1, time.time()))
        return observed

    async def finish(reconciler):
        sites.act("ac")
        await reconcile(reconciler)
        listings = itertools.count(1)
        # The sites are slow, so that each phase is polled several times.
        store.after = lambda *one: (
            one == ("list", PREFIX) and not next(listings) % 5 and sites.act()
        )
        while (await reconcile(reconciler)).phase != "Reducing":
            await reconciler.wait(60)
        assert len(series_reads) <= 2 + len(Phase) < next(listings)
        while not (await reconcile(reconciler)).finished:
            await reconciler.wait(0.01)

    with MemoryStore() as store:
        bucket = store.bucket("federation")
        sites = Sites(bucket, roster)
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
            timing=Timing(phase_poll=0.001, ask_again=0.001),
        )
        timing = OperatorTiming(chain=60)
        reconciler = RoundReconciler(
            body, factory, Metrics(), lambda *_: None, timing, members_due=read_series
        )
        asyncio.run(finish(reconciler))
        sites.assert_mean_of("abcd")
    first = statuses[1]
    assert first["updates"]["awaited"] == ["b", "d"]
    assert "(Keys)" in find_condition(first, "Succeeded")["message"]
    later = {**first, "updates": {**first["updates"], "awaited": ["b"]}}
    assert not must_write(first, later, 0.2, timing.counters)
    assert must_write(first, later, timing.counters, timing.counters)
