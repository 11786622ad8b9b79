"""Change the retention of a real trial."""

import time

import numpy as np
import pytest

from gradsharding._tools.session.series_file import SETTLE_SECONDS
from gradsharding.trials import simulate

pytestmark = pytest.mark.server


@pytest.mark.soak
def test_retention_that_is_added_during_a_run_frees_the_disk(tmp_path):
    series = tmp_path / "series.yaml"
    model_bytes = 4_000_000

    def train(weights, site):
        if site.round == 5:
            series.write_text(f"{series.read_text()}  retention: {{rounds: 2}}\n")
        if site.round == 6:
            time.sleep(2 * SETTLE_SECONDS)  # The runner has seen the edit, and lets it settle.
        return {"w": np.random.default_rng().random(len(weights["w"]))}, 1

    initial = {"w": np.zeros(model_bytes // 8)}
    simulate(initial, train=train, sites=1, rounds=7, workers=1, directory=tmp_path)

    stored = sum(file.stat().st_size for file in (tmp_path / "store/data").iterdir())
    assert model_bytes < stored < 8 * model_bytes  # of 15 models and updates
