"""Run the benchmark of shards at small sizes."""

import pytest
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


def test_unsupported_size_is_rejected(launch):
    status, output = launch("shard_speedup", "--shards=3")
    assert status == 2
    assert "--shards" in output.splitlines()[-1]
