"""A sampled series with an evaluator on Knative."""

import pytest
from support.sampled_scenario import play

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.xdist_group("members")]


def test_sampled_series_finishes_with_an_earlier_site(coordinator, federation, tmp_path):
    play(coordinator, federation.bucket, tmp_path)
    assert coordinator.get()["status"]["delivered"] == "1/1"
