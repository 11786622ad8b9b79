"""The forecast of a series' storage agrees with what real trials leave in their stores."""

import shutil

import numpy as np
import pytest

from gradsharding._tools.plans.plan import execute_plan
from gradsharding._tools.plans.storage import series_storage, stored_sizes
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.trial_store import runtime_for, start_store
from gradsharding.trials import simulate


def train(weights, site):
    return {name: values + 1 for name, values in weights.items()}, 1, {}


def run_trial(path, dtype="f4", **options):
    model = {"w": np.zeros((512, 1024), dtype), "head": np.zeros((128, 1024), dtype)}
    simulate(model, train=train, sites=3, workers=0, directory=path, **options)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"method": "FedAdam", "keep_updates": 1, "dtype": "f2"},
        {"compression": "Int8", "method": "FedAdam", "keep_updates": 1, "keep_rounds": 3},
        {"compression": "Int4", "keep_rounds": 2},
        {"sample": 2, "exclude": ["head"]},
    ],
    ids=str,
)
def test_forecast_is_within_five_percent(tmp_path, options):
    run_trial(tmp_path / "trial", rounds=4, **options)
    folder = TrialFolder(tmp_path / "trial")
    series = read_series(folder.series)
    first = series.round(series.first_round, None)
    with start_store(folder, folder.read_record()) as store:
        runtime = runtime_for(store, Runtime())
        bucket, _ = runtime.buckets(first)
        stored = sum(info.size for info in bucket.list(""))
        from_model = series_storage(series, stored_sizes(series, first, bucket))
        from_updates = execute_plan(series, runtime, compare=False)["storage"]
    assert from_model["series_bytes"] == pytest.approx(stored, rel=0.05)
    assert from_updates["series_bytes"] == pytest.approx(stored, rel=0.05)


def test_trial_warns_of_a_small_disk_and_still_runs(tmp_path, monkeypatch, caplog):
    usage = shutil.disk_usage(tmp_path)._replace(free=15_000_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
    run_trial(tmp_path / "trial", rounds=2)
    assert "21.0 MB" in caplog.text
    assert "`keep_updates`" in caplog.text
