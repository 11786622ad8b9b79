"""Projection of the status of a series."""

from dataclasses import replace

import pytest

from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import Reason
from gradsharding.kube.series.status import (
    is_over,
    project,
    recorded_attempt,
    rounds_ended,
    succeeded,
)

NOW = 1793491200.0
PROGRESS = SeriesProgress(8, 6, 6, (7,))
RUNNING = SeriesPosition(Reason.COLLECTING, "it collects", None, False, 8, 2, 30, PROGRESS)


def test_observed_fields_are_written():
    status = project({}, RUNNING, 3, NOW)
    (condition,) = status.pop("conditions")
    assert condition == {
        "type": "Succeeded",
        "status": "Unknown",
        "reason": "Collecting",
        "message": "it collects",
        "lastTransitionTime": "2026-11-01T00:00:00Z",
        "observedGeneration": 3,
    }
    assert status == {
        "observedGeneration": 3,
        "startTime": "2026-11-01T00:00:00Z",
        "round": 8,
        "lastRound": 30,
        "try": 2,
        "lastSuccess": 6,
        "lastModelTime": "2026-11-01T00:00:00Z",
        "succeeded": 6,
        "skipped": 1,
    }


def test_unobserved_fields_are_preserved():
    before = project({}, RUNNING, 3, NOW)
    trouble = SeriesPosition(Reason.STORE_UNREACHABLE, "it is away", last_round=30)
    after = project(before, trouble, 3, NOW + 60)
    assert after | {"conditions": []} == before | {"conditions": []}
    assert after["conditions"][0]["reason"] == "StoreUnreachable"
    assert after["conditions"][0]["lastTransitionTime"] == "2026-11-01T00:00:00Z"


@pytest.mark.parametrize(("last_success", "minute"), [(8, 1), (6, 0), (4, 0), (None, 0)])
def test_model_time_moves_only_with_a_new_model(last_success, minute):
    before = project({}, RUNNING, 3, NOW)
    progress = replace(PROGRESS, last_successful_round=last_success)
    after = project(before, replace(RUNNING, progress=progress), 3, NOW + 60)
    assert after["lastModelTime"] == f"2026-11-01T00:0{minute}:00Z"


def test_status_of_an_earlier_release_gets_a_model_time():
    assert project({"lastSuccess": 6}, RUNNING, 3, NOW)["lastModelTime"] == "2026-11-01T00:00:00Z"


def test_deliveries_are_not_carried_into_another_round():
    before = project({}, replace(RUNNING, delivered=(2, 3)), 3, NOW)
    assert before["delivered"] == "2/3"
    assert "delivered" not in project(before, replace(RUNNING, number=9), 3, NOW)


def test_projection_is_idempotent():
    before = project({}, RUNNING, 3, NOW)
    assert project(before, RUNNING, 3, NOW + 60) == before


def test_suspended_condition_persists_after_resume():
    held = SeriesPosition(Reason.SUSPENDED, "held", suspended=True)
    status = project(project({}, held, 1, NOW), RUNNING, 2, NOW + 60)
    assert [(c["type"], c["status"], c["reason"]) for c in status["conditions"]] == [
        ("Succeeded", "Unknown", "Collecting"),
        ("Suspended", "False", "Resumed"),
    ]


def test_failed_series_is_stalled_until_it_continues():
    failed = SeriesPosition(Reason.ROUND_FAILED, "round 8 failed", ended=False, suspended=True)
    status = project({}, failed, 1, NOW)
    assert [(c["type"], c["status"], c["reason"]) for c in status["conditions"]] == [
        ("Succeeded", "False", "RoundFailed"),
        ("Suspended", "True", "Suspended"),
        ("Stalled", "True", "RoundFailed"),
    ]
    assert project(status, failed, 1, NOW + 60) == status
    continued = project(status, RUNNING, 2, NOW + 60)
    assert [c["type"] for c in continued["conditions"]] == ["Succeeded", "Suspended"]


def test_completion_is_reset_by_spec_change():
    ended = SeriesPosition(
        Reason.FINISHED, "all", True, False, 30, 1, 30, SeriesProgress(None, 30, 30, ())
    )
    status = project({}, ended, 1, NOW)
    body = {"metadata": {"generation": 1}, "status": status}
    assert is_over(body)
    assert not is_over({"metadata": {"generation": 2}, "status": status})
    assert status["completionTime"] == "2026-11-01T00:00:00Z"
    assert "completionTime" not in project(status, RUNNING, 2, NOW)
    failed = project({}, SeriesPosition(Reason.ROUND_FAILED, "no", False), 1, NOW)
    assert not is_over({"metadata": {"generation": 1}, "status": failed})


def test_noted_returns_round_and_try():
    assert recorded_attempt({}) == (-1, 1)
    assert recorded_attempt(project({}, RUNNING, 3, NOW)) == (8, 2)


def test_rounds_ended_counts_outcomes():
    one = project({}, RUNNING, 3, NOW)
    assert rounds_ended({}, one) == {}, "rounds found by the first status are not counted"
    assert rounds_ended(one, one) == {}
    further = SeriesProgress(11, 9, 8, (7, 9))
    later = SeriesPosition(Reason.COLLECTING, "it collects", None, False, 11, 1, 30, further)
    assert rounds_ended(one, project(one, later, 3, NOW)) == {"succeeded": 2, "skipped": 1}
    again = SeriesPosition(Reason.COLLECTING, "it collects", None, False, 8, 3, 30, PROGRESS)
    assert rounds_ended(one, project(one, again, 3, NOW)) == {"repeated": 1}
    trouble = project(one, SeriesPosition(Reason.STORE_UNREACHABLE, "it is away"), 3, NOW)
    assert rounds_ended(one, trouble) == {}
    assert succeeded(trouble) == ("StoreUnreachable", "it is away")
    assert succeeded({}) == ("", "")


def test_status_keeps_latest_warning_of_each_code():
    first = project({}, RUNNING, 1, NOW, [ModelWarning("A", "old"), ModelWarning("B", "kept")])
    second = project(first, RUNNING, 1, NOW, [ModelWarning("A", "new")])
    assert second["warnings"] == [{"code": "A", "message": "new"}, {"code": "B", "message": "kept"}]
    assert project(second, RUNNING, 1, NOW) == second
