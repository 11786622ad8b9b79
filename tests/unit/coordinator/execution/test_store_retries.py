"""How long a series waits for an unreachable store."""

import asyncio

import pytest
from support.series_kit import series

from gradsharding._coordinator.execution.store_retries import longest_outage, retry_until_reachable
from gradsharding.api.series import parse_series
from gradsharding.errors import StoreUnreachable

DAY = 86_400


class Outage:
    """A store that is unreachable for a day of a virtual clock."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr("time.monotonic", lambda: self.now)

    async def sleep(self, seconds):
        self.now += seconds

    async def request(self):
        if self.now < DAY:
            raise StoreUnreachable("no connection")
        return "response"

    def retry(self, **template):
        seconds = longest_outage(parse_series(series(template=template)).round(1, None))
        return asyncio.run(retry_until_reachable(self.request, sleep=self.sleep, seconds=seconds))


def test_series_outlasts_a_long_outage_and_notices_its_end(monkeypatch):
    outage = Outage(monkeypatch)
    assert outage.retry() == "response"
    assert outage.now <= DAY + 30


def test_active_deadline_ends_the_wait(monkeypatch):
    outage = Outage(monkeypatch)
    with pytest.raises(StoreUnreachable):
        outage.retry(activeDeadlineSeconds=3600)
    assert 3600 <= outage.now <= 3630
