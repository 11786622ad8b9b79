"""The operator reports a silent store before its requests time out."""

import asyncio
import threading

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import make_round

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.rounds.state.step import Intent, RoundPhase
from gradsharding.errors import StoreUnreachable
from gradsharding.kube.rounds.reconciler import step_unless_unreachable


def test_hanging_reconciliation_reports_outage_and_recovers():
    responds = threading.Event()
    store = MemoryStore()
    driver = RoundDriver(make_round(store.bucket("federation")), InlinePlatform(store.origin))
    store.before = lambda _op, _key: responds.wait()

    async def scenario():
        for _ in range(2):
            with pytest.raises(StoreUnreachable, match=store.origin):
                await step_unless_unreachable(driver, Intent.RUN, 0.001, lambda origin: origin)
        responds.set()
        return await step_unless_unreachable(driver, Intent.RUN, 0.001, lambda _origin: "")

    try:
        assert asyncio.run(scenario()).phase is RoundPhase.COLLECTING
    finally:
        responds.set()
        store.close()
