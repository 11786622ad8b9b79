"""Run the shard and client benchmarks at small sizes."""

import pytest
from reporting import pages
from suites.micro.recording import record
from suites.scaling import many_clients, shard_speedup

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


@pytest.mark.soak
def test_each_process_reads_every_update_once(backend, render_run, tmp_path):
    results = many_clients.measure(backend, 100, tmp_path)
    assert results["update_bytes"] == 256 << 10
    assert results["reducer"]["requests"] == 103
    assert 100 < results["coordinator"]["requests"] < 200
    assert "256 KiB" in render_run("many_clients", record(results, clients=100))


@pytest.mark.parametrize(
    ("script", "option"), [("many_clients", "--clients=10001"), ("shard_speedup", "--shards=3")]
)
def test_unsupported_size_is_rejected(launch, script, option):
    status, output = launch(script, option)
    assert status == 2
    assert all(piece in output.splitlines()[-1] for piece in option.split("="))
