"""Run each suite end to end at its smallest size, on one shared store."""

import socket
import sys
import threading
import time
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
from baselines.ours import GradsSharding
from baselines.systems import Paper, Server, SharedLifl, Tree
from harness import layouts
from harness.functions import Size
from harness.measured_store import requests_in_flight
from harness.native import Native
from harness.results import COST, SPEED, UPLOAD, ResultFile
from harness.updates import URL_LIFETIME, Workload, download
from suites.comparison.experiments import Experiment
from suites.comparison.runner import Bench, measure
from suites.micro import peaks, reducer
from suites.micro.recording import record
from suites.scaling import rounds

pytestmark = [pytest.mark.server, pytest.mark.xdist_group("benchmarks")]

MIB = 1 << 20


@pytest.fixture(scope="module")
def native():
    with Native() as compiled:
        yield compiled


@pytest.fixture
def compare(backend, native, tmp_path):
    """Return a function that runs one experiment and returns its trials by system."""

    def run(work, systems, memory_mib, limited=False):
        results = ResultFile(tmp_path / "results.json", restart=True)
        experiment = Experiment(COST if limited else SPEED, work, systems, 1, limited, memory_mib)
        measure(Bench(backend.store, native, backend.functions, {}), results, experiment)
        return {t.system: t for t in ResultFile(results.file).trials if t.experiment != UPLOAD}

    return run


def counts(trials):
    """Check each trial's result, and return its invocations, GETs and PUTs."""
    for trial in trials.values():
        assert not trial.oom
        assert 0 < trial.error < 1e-6
        assert 10_000_000 < trial.largest_peak <= trial.peak_at_once
    return {name: (trial.calls, trial.gets, trial.puts) for name, trial in trials.items()}


@pytest.mark.soak  # The next tests run smaller comparisons.
def test_comparison_runs_every_kind_of_baseline(compare):
    systems = (
        Paper(2),
        Tree("tree", "published"),
        Tree("tree", "streamed"),
        SharedLifl(),
        Server("server"),
    )
    measured = counts(compare(Workload(layouts.small(), 3, "baselines"), systems, 256))
    assert measured.pop("tree streamed")[0] == 3
    assert measured == {
        "paper M=2": (2, 6, 2),
        "tree published": (3, 5, 3),
        "lifl shared": (3, 3, 1),
        "server": (1, 3, 1),
    }


def test_comparison_runs_under_lambda_limits(compare):
    systems = (GradsSharding(None), Tree("tree", "full"))
    trials = compare(Workload(layouts.small(), 2, "limited"), systems, 1769, limited=True)
    assert [calls for calls, _, _ in counts(trials).values()] == [1, 1]
    assert all(trial.gb_seconds > 0 for trial in trials.values())


@pytest.mark.soak
def test_warm_trial_counts_only_its_second_round(compare):
    systems = (GradsSharding(1), GradsSharding(1, warm=True))
    cold, warm = counts(compare(Workload(layouts.small(), 2, "warm"), systems, 256)).values()
    assert warm[0] == cold[0] == 1
    assert warm[2] == cold[2]


@pytest.mark.soak
def test_comparison_runs_bf16(compare):
    work = Workload(replace(layouts.small(), name="BF16", dtype="BF16"), 2, "bf16")
    trials = compare(work, (GradsSharding(1), Tree("tree", "streamed"), Server("server")), 256)
    # Each system rounds once, and all values are below 0.25, where half a BF16 step is 2^-11.
    assert [1e-5 < trial.error <= 2**-11 for trial in trials.values()] == [True] * 3


def test_tree_stops_when_a_leaf_runs_out_of_memory(compare):
    (trial,) = compare(
        Workload(layouts.small(), 4, "oom"), (Tree("tree", "published"),), 32
    ).values()
    assert (trial.oom, trial.calls) == (True, 2)


@pytest.mark.soak
def test_request_counts_match_paper_with_20_clients(compare):
    systems = (
        Paper(4),
        Tree("tree", "published"),
        Tree("lifl", "published"),
        Tree("lifl", "streamed"),
        SharedLifl(),
    )
    measured = counts(compare(Workload(layouts.small(6_000_000), 20, "paper"), systems, 512))
    assert measured.pop("lifl streamed")[0] == 11
    assert measured == {
        "paper M=4": (4, 80, 4),
        "tree published": (5, 24, 5),
        "lifl published": (11, 30, 11),
        "lifl shared": (11, 20, 1),
    }


def test_grouped_round_counts_only_its_longest_invocation(backend):
    work = Workload(layouts.small(3_000_000), 2, "grouped")
    work.upload_updates(backend.bucket())
    outcome = GradsSharding(2, at_once=1).run(backend, work, 256)
    assert work.error(download(backend.bucket(), outcome.outputs)) < 1e-6
    shorter, _ = sorted(call.seconds for call in outcome.calls)
    assert outcome.uncounted_seconds >= shorter


def test_traffic_waits_for_requests_in_flight(backend):
    store, name = backend.store, backend.bucket_name
    before = store.traffic(name)
    url = urlsplit(backend.bucket().presign_put("slow", URL_LIFETIME))
    head = f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: 2\r\n\r\n"
    with socket.create_connection((url.hostname, url.port)) as client:
        client.sendall(head.encode() + b"a")
        while not requests_in_flight(store._metrics()):
            time.sleep(0.01)
        rest = threading.Timer(0.5, client.sendall, [b"b"])
        rest.start()
        traffic = store.traffic(name).since(before)
        rest.join()
    assert traffic.puts == 1


HELPER = """
from pathlib import Path
def quotas(): return Path("/proc/self/cgroup").read_text().count("gradsharding-bench-")
ON_IMPORT = quotas()
"""


def test_cpu_quota_starts_after_imports(backend, tmp_path):
    if backend.functions.quota_folder is None:
        pytest.skip("no permission to create CPU cgroups")
    (tmp_path / "helper.py").write_text(HELPER)
    program = tmp_path / "program.py"
    program.write_text(
        "import helper\nif __name__ == '__main__': print(helper.ON_IMPORT, helper.quotas(), input())"
    )
    result = backend.functions.run([sys.executable, str(program)], b"job", Size(64, 0.5))
    assert (result.stdout, result.status) == (b"0 1 job\n", 0), result.stderr


@pytest.mark.soak
def test_scaling_suite(backend):
    sizes = rounds.Sizes(clients=(2, 3, 50), clients_layout=layouts.small(), models_mib=(1, 2))
    rows = rounds.clients(backend, 10, 1, print, sizes)
    assert [row.clients for row in rows] == [2, 3]
    assert all(
        row.cpu_seconds > 0 and 10_000_000 < row.largest_peak <= row.peak_at_once for row in rows
    )
    rows = rounds.models(backend, 1, 1, print, sizes)
    assert [(row.clients, row.model_bytes // MIB) for row in rows] == [(2, 1)]


def test_reducer_suite(backend, native, render_run):
    workload = {"sources": 20, "mib": 17, "repeats": 1}
    results = reducer.measure(backend.store, native, **workload)
    assert [len(values) for values in results.values()] == [1, 1]
    assert results["client"][0] > 0
    assert "20 F32 sources of 17 MiB" in render_run("reducer", record(results, **workload))


def test_peaks_suite(backend):
    work = Workload(layouts.small(), 2, "peaks")
    work.upload_updates(backend.bucket(), dtype="U32")
    peak = peaks.peak(backend.store.server, backend.bucket(), work, "ModularSum", 256)
    assert all(10_000_000 < size < 256 * MIB for size in peak)


@pytest.mark.soak  # test_peaks_suite is the short run.
@pytest.mark.usefixtures("backend")  # Skips the test without memory cgroups.
def test_peaks_run_renders(smoke, render_run):
    # Status 1 reports a missed prediction, whose tolerance is meant for large rounds.
    run = smoke("peaks", "--clients=4", "--mib=16", "--only=FedAvg", statuses=(0, 1))
    results = run["results"]
    text = render_run("peaks", run)
    measured, predicted = results["FedAvg"]["measured_mb"], results["FedAvg"]["predicted_mb"]
    assert f"FedAvg, {measured:.0f} MB, {measured / predicted:.0%} of the prediction" in text
