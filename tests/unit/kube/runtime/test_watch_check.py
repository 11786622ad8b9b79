"""When an object must be read again, on a simulated clock."""

import asyncio
from types import SimpleNamespace

import pytest
from kubernetes.aio.client import ApiException

from gradsharding.kube.main import operator_settings
from gradsharding.kube.rounds.rereading import RoundGone, current_round
from gradsharding.kube.runtime.availability import WATCH_LAG_SECONDS, Availability, Backoff
from gradsharding.kube.runtime.watch_check import WatchCheck

META = {"namespace": "ns", "name": "round", "uid": "1", "generation": 1}
WATCHED = {"metadata": META}


class Cluster:
    """An API server with one round, which has just recovered from an outage."""

    def __init__(self, live):
        self.now = 0.0
        self.live = live
        self.reads = 0
        availability = Availability(lambda: asyncio.sleep(0), "ns", monotonic=lambda: self.now)
        self.check = WatchCheck(availability, lambda: self.now)
        assert self.current() is WATCHED
        availability.record_error(OSError())
        self.now = 10 * WATCH_LAG_SECONDS
        assert self.check.is_due
        assert asyncio.run(availability.poll())

    async def _read(self, _namespace, _name):
        self.reads += 1
        if isinstance(self.live, Exception):
            raise self.live
        return self.live

    def current(self):
        return asyncio.run(current_round(SimpleNamespace(round=self._read), self.check, WATCHED))


def test_rereading_ends_with_one_read_after_the_watch_has_recovered():
    cluster = Cluster(dict(WATCHED))
    cluster.current()
    cluster.current()
    cluster.now += 100 * WATCH_LAG_SECONDS
    assert cluster.current() is cluster.live
    assert cluster.current() is WATCHED
    assert cluster.reads == 3


@pytest.mark.parametrize(
    "live",
    [
        {"metadata": META | {"generation": 2}},
        {"metadata": META | {"deletionTimestamp": "2026-11-01T09:00:00Z"}},
        {"metadata": META, "status": {"conditions": [{"type": "Succeeded", "status": "False"}]}},
    ],
)
def test_rereading_continues_while_the_watch_is_behind(live):
    cluster = Cluster(live)
    cluster.now += 100 * WATCH_LAG_SECONDS
    assert cluster.current() is live
    assert cluster.current() is live


@pytest.mark.parametrize("live", [None, {"metadata": META | {"uid": "2"}}])
def test_missing_or_replaced_round_is_gone(live):
    with pytest.raises(RoundGone):
        Cluster(live).current()


def test_missing_role_is_left_for_the_round_to_report():
    assert Cluster(ApiException(403)).current() is WATCHED
    with pytest.raises(ApiException):
        Cluster(ApiException(503)).current()


@pytest.mark.parametrize("method", ["record_error", "record_failed_attempt"])
@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (ConnectionRefusedError(), True),
        (TimeoutError(), True),
        (ApiException(503), True),
        (ApiException(403), False),
        (ApiException(429), False),
    ],
)
def test_only_an_outage_causes_rereads(method, error, is_outage):
    availability = Availability(lambda: asyncio.sleep(0), "ns", monotonic=lambda: 0.0)
    check = WatchCheck(availability, lambda: 0.0)
    getattr(availability, method)(error)
    assert check.is_due == is_outage
    assert asyncio.run(availability.poll())
    assert check.is_due == is_outage


def test_dead_watch_is_replaced_within_the_lag():
    assert operator_settings().watching.client_timeout + Backoff().longest < WATCH_LAG_SECONDS
