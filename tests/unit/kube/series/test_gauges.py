"""The gauges of each series, from the statuses that the operator writes."""

from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from support.metrics import series_gauges

from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding.errors.reason import Reason
from gradsharding.kube.series.gauges import SeriesGauges, blocking_reason_of
from gradsharding.kube.series.status import project

CREATED = 1793491200.0
HOUR = 3600
SINCE = "waiting_since_timestamp_seconds"

FIRST = SeriesPosition(Reason.COLLECTING, "", number=1, progress=SeriesProgress(1, None, 0, ()))
SECOND = replace(FIRST, number=2, progress=SeriesProgress(2, 1, 1, ()))
SKIPPED = replace(FIRST, number=3, progress=SeriesProgress(3, 1, 1, (2,)))
BLOCKED = SeriesPosition(Reason.STORE_UNREACHABLE, "")
SUSPENDED = replace(SECOND, reason=Reason.SUSPENDED, suspended=True)
FAILED = replace(SECOND, reason=Reason.ROUND_FAILED, ended=False)
FINISHED = replace(SECOND, reason=Reason.FINISHED, ended=True)


def series(*positions, uid="uid", on_silent="Fail", **spec):
    """Return a series that has been in each position for an hour."""
    status = {}
    for hours, position in enumerate(positions):
        status = project(status, position, 1, CREATED + hours * HOUR)
    metadata = {
        "namespace": "team-a",
        "name": "digits",
        "uid": uid,
        "creationTimestamp": "2026-11-01T00:00:00Z",
    }
    if on_silent is not None:
        spec["onSilentMembers"] = on_silent
    return {"metadata": metadata, "spec": spec, "status": status}


def scrape(registry):
    return series_gauges(generate_latest(registry).decode(), "team-a", "digits")


def gauges_of(body):
    registry = CollectorRegistry()
    SeriesGauges(registry).note(body)
    return scrape(registry)


@pytest.mark.parametrize("reason", [Reason.COLLECTING, Reason.AGGREGATING, Reason.EVALUATING])
def test_series_that_makes_progress_is_not_blocked(reason):
    assert blocking_reason_of(series(BLOCKED)) == "StoreUnreachable"
    assert blocking_reason_of(series(BLOCKED, replace(FIRST, reason=reason))) is None


@pytest.mark.parametrize("positions", [(), (SUSPENDED,), (FAILED,), (FINISHED,)])
def test_series_that_does_not_run_is_not_blocked(positions):
    assert blocking_reason_of(series(*positions)) is None


def test_silence_shows_only_while_it_blocks_the_series():
    silent = replace(FIRST, reason=Reason.MEMBERS_SILENT)
    assert gauges_of(series(silent, on_silent=None))["blocked_by_silence"] == 1
    assert gauges_of(series(silent, SECOND, on_silent="Wait"))["blocked_by_silence"] == 0


def test_gauges_follow_the_status():
    waiting = replace(SECOND, awaited=("north", "south"), expired=("south",))
    assert gauges_of(series(FIRST, waiting, members=[{"name": "north"}, {"name": "south"}])) == {
        "round": 2,
        "members_missing": 2,
        "members_expired": 1,
        "last_model_timestamp_seconds": CREATED + HOUR,
        SINCE: CREATED + HOUR,
    }


def test_series_without_a_status_waits_since_its_creation():
    assert gauges_of(series()) == {SINCE: CREATED}


@pytest.mark.parametrize(
    ("positions", "hours"),
    [
        pytest.param((BLOCKED, FIRST, FIRST), 0, id="no-model"),
        pytest.param((FIRST, SECOND, BLOCKED, SECOND), 1, id="outage"),
        pytest.param((FIRST, SECOND, SKIPPED), 1, id="skipped"),
        pytest.param((FIRST, SECOND, FAILED), 1, id="failed"),
        pytest.param((FIRST, SECOND, FAILED, SECOND), 3, id="retried"),
        pytest.param((FIRST, SUSPENDED, SECOND, SECOND), 2, id="resumed"),
        pytest.param((FIRST, FINISHED, SECOND, SECOND), 2, id="extended"),
    ],
)
def test_only_a_model_or_the_user_restarts_the_wait(positions, hours):
    assert gauges_of(series(*positions))[SINCE] == CREATED + hours * HOUR


def test_suspended_and_finished_series_do_not_wait():
    expected = {"round": 2, "last_model_timestamp_seconds": CREATED + HOUR}
    assert gauges_of(series(FIRST, SUSPENDED, suspend=True)) == expected
    assert gauges_of(series(FIRST, FINISHED)) == expected


def test_recreated_series_replaces_its_predecessor():
    registry = CollectorRegistry()
    gauges = SeriesGauges(registry)
    gauges.note(series(SECOND, uid="old"))
    gauges.note(series(FIRST, uid="new"))
    assert scrape(registry) == {"round": 1, SINCE: CREATED}
    gauges.forget("old")
    assert scrape(registry) == {"round": 1, SINCE: CREATED}
    gauges.forget("new")
    assert scrape(registry) == {}
