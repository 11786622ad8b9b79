"""Late updates and evaluation on Knative, with sites that have only an invitation."""

import os

import pytest
from support.member_scenario import MODEL, POINTER
from support.slow_site_scenario import CHANGES, LAST, SlowSiteScenario

from gradsharding._shared.documents.evaluation import read_record

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.xdist_group("slow-sites")]


@pytest.mark.soak  # The guides' tests run late updates and evaluation without a cluster.
def test_late_update_counts_once_and_final_model_wins(coordinator, federation, tmp_path):
    coordinator.changes = CHANGES
    SlowSiteScenario(coordinator, federation.bucket, tmp_path, os.environ, deadline=30).run()
    status = coordinator.get()["status"]
    assert status["best"] == {
        "round": LAST + 1,
        "model": MODEL.format(round=LAST),
        "value": read_record(federation.bucket, POINTER, LAST).summary("score").mean,
        "memberCoverage": {"count": 2, "members": 2},
    }
    assert "awaited" not in status
