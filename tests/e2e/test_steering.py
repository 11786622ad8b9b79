"""Steering a series on Knative."""

import pytest
from support.e2e.waiting import wait_for
from support.steering_scenario import play

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.xdist_group("steering")]


def test_ruined_series_ends_like_one_that_was_never_ruined(coordinator, federation):
    play(coordinator, federation.bucket)
    assert coordinator.get()["status"]["succeeded"] == 2
    wait_for("the Event", lambda: coordinator.namespace.events("WentBack"))
