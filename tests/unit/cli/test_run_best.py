"""The best model of a series, as run, its pointer and report show it."""

import json

from support.series_kit import pointer
from support.watched_series import WatchedSeries


def test_run_pointer_and_report_compare_models_on_common_sites(bucket, command, tmp_path):
    goal = {"evaluation": {"deadlineSeconds": 60}, "best": {"metric": "loss", "mode": "Min"}}
    series = WatchedSeries(bucket, command, tmp_path, rounds=2, **goal)
    series.play(1, 2)
    series.record(0, "loss", east=3, north=3, west=3)
    series.record(1, "loss", east=0.1, north=0.1, west=2)
    series.record(2, "loss", east=0.3, north=0.3)
    summary = series.run(2, evaluates=True)
    _, report, _ = command("report", series.file, "--json")
    assert summary["best"] == json.loads(report)["best"]
    assert summary["best"]["model"] == pointer(bucket).best.key == series.model(1).key
