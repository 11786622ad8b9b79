"""Run the benchmark of shards at small sizes."""

import pytest
from reporting import pages
from suites.micro.recording import record
from suites.scaling import shard_speedup

pytestmark = pytest.mark.xdist_group("benchmarks")


@pytest.mark.soak
def test_rounds_are_throttled(backend, render_run):
    options = {"shards": 2, "clients": 2, "rate": 50}
    results = shard_speedup.measure(backend, **options)
    one, two = results["rounds"]
    assert (one["shards"], two["shards"]) == (1, 2)
    assert len(two["seconds"]) == shard_speedup.REPEATS
    assert one["seconds"][0] > 0.9 * 2 * results["model_bytes"] / 50e6
    assert "50 MB/s" in render_run("shard_speedup", record(results, **options))


def test_page_shows_the_speedup_at_both_rates():
    results = {"model_bytes": 1 << 20, "rounds": [{"shards": 1, "seconds": [9], "speedup": 1}]}
    values = pages.context()
    values["micro"]["shard_speedup"] = [record(results, clients=2, rate=rate) for rate in (3, 8)]
    page = pages.render("aggregation.md", **values)
    assert "| 3 MB/s | Wall-clock seconds |" in page
    assert "| 8 MB/s | Wall-clock seconds |" in page


def test_unsupported_size_is_rejected(launch):
    status, output = launch("shard_speedup", "--shards=3")
    assert status == 2
    assert "--shards" in output.splitlines()[-1]
