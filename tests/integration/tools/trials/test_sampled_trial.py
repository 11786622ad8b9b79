"""A sampled trial, with its real store, runner and workers."""

import numpy as np
import pytest

from gradsharding.trials import simulate

pytestmark = pytest.mark.server


def test_empty_site_in_a_sample_of_two_costs_no_round(tmp_path):
    def train(weights, site):
        return {"w": weights["w"] + 1}, 0 if site.index == 0 else 1

    initial = {"w": np.zeros(4, "f4")}
    trial = simulate(
        initial, train=train, sites=4, sample=2, rounds=2, workers=1, directory=tmp_path
    )
    rounds = [
        (summary.state, len(summary.members), summary.used) for summary in trial.report.rounds
    ]
    assert rounds == [("Succeeded", 2, 2), ("Succeeded", 4, 3)]
