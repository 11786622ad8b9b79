"""The variables that a trial adds to the user's own."""

from pathlib import Path

import pytest

from gradsharding._tools.trials.job import BUCKET, PREFIX, Job
from gradsharding._tools.trials.sites.launch import shared_environment
from gradsharding.api.series_template import SeriesTemplate


@pytest.mark.parametrize(("kind", "threads"), [("function", "1"), ("trainer", None)])
def test_only_functions_are_limited_to_one_thread(monkeypatch, kind, threads):
    monkeypatch.delenv("VECLIB_MAXIMUM_THREADS", raising=False)
    series = SeriesTemplate(
        bucket=BUCKET,
        prefix=PREFIX,
        members=("north",),
        rounds=1,
        deadline_seconds=1,
        method="FedAvg",
    )
    job = Job(model=Path("model"), series=series, sets_rounds=False, **{kind: "train"})
    assert shared_environment(job).get("VECLIB_MAXIMUM_THREADS") == threads
