"""Run a real trial with one bit per weight."""

import numpy as np
import pytest

from gradsharding.client import load
from gradsharding.trials import simulate

pytestmark = pytest.mark.server


def test_int1_trial_converges_and_keeps_frozen_tensor(tmp_path):
    target = np.random.default_rng(0).standard_normal(20_000, "f4")

    def train(weights, site):
        noise = np.random.default_rng([site.index, site.round]).normal(0, 0.05, target.shape)
        weights["w"] += (target + noise - weights["w"]) / 2
        return weights, 1, {}

    initial = {"w": np.zeros_like(target), "frozen": target}
    options = {"sites": 3, "rounds": 4, "workers": 1, "directory": tmp_path / "trial"}
    trial = simulate(initial, train=train, compression="Int1", **options)

    final = load(trial.model)
    # Exact steps would leave a sixteenth of the distance.
    assert 0.1 < (final["w"] - target).std() < 0.35
    assert np.array_equal(final["frozen"], target)
