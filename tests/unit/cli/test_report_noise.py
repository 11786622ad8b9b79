"""``report`` shows which models of a series were published with noise."""

import pytest
from support.resumed_series import run
from support.role_models import NOISE
from support.series_kit import fill, series

from gradsharding._tools.reports.reader import execute_report
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import parse_series
from gradsharding.cli.reports.series_table import overview


@pytest.mark.parametrize(
    ("noisy", "row"),
    [
        ((), None),
        ((2, 3), "added in rounds 2-3, but not in round 1"),
        ((1, 2, 3), "added in rounds 1-3"),
    ],
)
def test_report_names_the_rounds_with_noise(bucket, monkeypatch, noisy, row):
    monkeypatch.setenv("GRADSHARDING_NOISE_SECRET", "5e" * 32)
    fill(bucket)
    for number in (1, 2, 3):
        aggregation = {"method": "FedAdam"} | (NOISE if number in noisy else {})
        run(bucket, rounds=number, template={"aggregation": aggregation})
    runtime = Runtime(open_buckets=lambda *_: (bucket, bucket))
    report = execute_report(parse_series(series()), runtime)
    assert dict(overview(report)).get("noise") == row
    multipliers = [summary["noise_multiplier"] for summary in report.to_dict()["rounds"]]
    assert multipliers.count(0.5) == len(noisy)
