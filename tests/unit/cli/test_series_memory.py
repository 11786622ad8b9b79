"""What ``run`` and ``report`` keep in memory for each round of a series."""

import asyncio
import gc
import json
import tracemalloc

import pytest
from support import series_kit
from support.access_world import series
from support.long_history import write_history

from gradsharding._tools.reports.reader import execute_report
from gradsharding._tools.reports.streamed_json import report_json
from gradsharding._tools.running.series import execute_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import parse_series
from gradsharding.cli.running_series import series_callbacks
from gradsharding.cli.wiring import Wiring

ROUNDS = 40
MEMBERS = [f"site-{index}" for index in range(150)]


@pytest.fixture
def traced():
    tracemalloc.start()
    yield
    tracemalloc.stop()


def history(bucket, rounds=ROUNDS, **changes):
    spec = series(MEMBERS, rounds=ROUNDS, **changes)
    write_history(bucket, spec, rounds)
    return execute_report(spec, Runtime(open_buckets=lambda *_: (bucket, bucket)))


def test_report_keeps_few_bytes_per_update(bucket, traced):
    report = history(bucket)
    assert sum(summary.used for summary in report.rounds) == ROUNDS * len(MEMBERS)
    gc.collect()
    with_report, _ = tracemalloc.get_traced_memory()
    del report
    gc.collect()
    without_report, _ = tracemalloc.get_traced_memory()
    assert with_report - without_report < 200 * ROUNDS * len(MEMBERS)


def test_json_is_encoded_in_less_memory_than_its_length(bucket, request):
    report = history(bucket)
    request.getfixturevalue("traced")
    length = sum(map(len, report_json(report)))
    _, peak = tracemalloc.get_traced_memory()
    assert peak < length


@pytest.mark.parametrize("rounds", [1, 3])
def test_json_pieces_equal_the_dictionary(bucket, rounds):
    report = history(bucket, rounds, evaluation={}, best={"metric": "loss", "mode": "Min"})
    assert len(report.evaluations) >= rounds
    assert "".join(report_json(report)) == json.dumps(report.to_dict())


@pytest.mark.parametrize("keeps_manifests", [True, False])
def test_json_of_a_run_needs_no_manifests(bucket, wired, keeps_manifests):
    series_kit.fill(bucket)
    spec = parse_series(series_kit.series())
    with Wiring(**wired).runtime(None, None) as runtime:
        result = execute_series(
            spec, runtime, "local", series_callbacks(), asyncio.run, keeps_manifests=keeps_manifests
        )
    assert [row["updates"]["participants"] for row in result.to_dict()["rounds"]] == [3, 3, 3]
    for attempt in result.rounds:
        assert bool(attempt.manifest) == bool(attempt.participants) == keeps_manifests
