"""Check how the comparison schedules, resumes and publishes its trials."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from analysis.memory import smallest_cap
from baselines.ours import GradsSharding
from baselines.systems import Tree
from harness import layouts
from harness.backend import RoundResult
from harness.machine import require_kernels
from harness.measured_store import Traffic
from harness.results import (
    COST,
    MEMORY_CAP,
    SPEED,
    UPLOAD,
    ResultFile,
    Run,
    Trial,
    resume,
    write_json,
)
from harness.updates import Workload
from suites.comparison.experiments import Experiment, plan
from suites.comparison.main import complete
from suites.comparison.runner import Bench, measure


class FakeBench:
    """Record the requested trials. Rounds run out of memory below ``needed_mib``."""

    def __init__(self, needed_mib=0):
        self.needed_mib, self.tried = needed_mib, []

    def upload(self, work, form):
        return None

    def backend(self, limited):
        return nullcontext()

    def trial(self, backend, experiment, system, memory_mib, repeat):
        self.tried.append((system.name, memory_mib, repeat))
        oom = memory_mib < self.needed_mib
        return Trial(experiment.name, experiment.work.name, system.name, memory_mib, repeat, oom)


def experiment(name, *systems, repeats=1, memory_mib=None):
    systems = tuple(SimpleNamespace(name=system) for system in systems)
    return Experiment(name, Workload(layouts.small(), 4), systems, repeats, False, memory_mib)


def trial(system, name=SPEED):
    return Trial(name, "VGG-16", system, 128, 0, False)


@pytest.fixture
def results(tmp_path):
    return ResultFile(tmp_path / "results.json")


def test_systems_alternate_and_stored_trials_are_skipped(results):
    speed = experiment(SPEED, "ours M=4", "server", repeats=2, memory_mib=1024)
    measure(bench := FakeBench(), results, speed)
    assert bench.tried == [(name, 1024, n) for n in (0, 1) for name in ("ours M=4", "server")]
    measure(bench := FakeBench(), ResultFile(results.file), replace(speed, repeats=3))
    assert bench.tried == [("ours M=4", 1024, 2), ("server", 1024, 2)]


def test_systems_can_have_their_own_repeats(results):
    ours, tree = GradsSharding(4), Tree("tree", "published")
    cost = Experiment(COST, Workload(layouts.small(), 4), (ours, tree), 2, True, 128, (tree,))
    measure(bench := FakeBench(), results, cost)
    assert bench.tried == [(ours.name, 128, 0), (tree.name, 128, 0), (ours.name, 128, 1)]


@pytest.mark.parametrize("error", [1e-3, float("nan")])
def test_wrong_result_ends_the_run(error):
    work = Mock(layout=layouts.small(), **{"error.return_value": error})
    store = Mock(**{"cpu_seconds.return_value": 0, "traffic.return_value": Traffic(0, 0, 0, 0)})
    system = SimpleNamespace(name="server", run=lambda *_: RoundResult(False, (), ()))
    with pytest.raises(SystemExit, match=r"server.*float64 mean"):
        Bench(store, None, None, {}).trial(
            Mock(), replace(experiment(SPEED), work=work), system, 128, 0
        )


def test_missing_kernels_are_rejected_unless_requested(monkeypatch):
    monkeypatch.setenv("GRADSHARDING_KERNELS", "numpy")
    require_kernels(lambda: "numpy")
    monkeypatch.delenv("GRADSHARDING_KERNELS")
    with pytest.raises(SystemExit, match=r"build\.py"):
        require_kernels(lambda: "numpy")


@pytest.mark.parametrize(
    ("needed", "cap"), [(1, 128), (129, 192), (1770, 2048), (3009, 4096), (4097, 10_240)]
)
def test_cap_search_bisects(results, needed, cap):
    search = experiment(MEMORY_CAP, "server")
    measure(bench := FakeBench(needed), results, search)
    assert smallest_cap(results, search.work, search.systems[0]) == cap
    assert len(bench.tried) <= 2 + 4, "the predicted cap, its neighbor, and a bisection of ten"
    measure(bench := FakeBench(needed), results, search)
    assert bench.tried == []


@pytest.mark.parametrize(
    ("system", "needed", "caps"),
    [
        ("ours M=4", 110, [128]),
        ("paper M=4", 450, [512, 384]),
        ("tree published", 1600, [1769, 1024]),
        ("server", 800, [768, 1024]),
    ],
)
def test_cap_search_starts_at_prediction(results, system, needed, caps):
    search = replace(experiment(MEMORY_CAP, system), work=Workload(layouts.vgg16(), 4))
    measure(bench := FakeBench(needed), results, search)
    assert [cap for _, cap, _ in bench.tried] == caps


def test_system_without_working_cap_is_not_billed(results):
    measure(FakeBench(100_000), results, experiment(MEMORY_CAP, "server"))
    measure(bench := FakeBench(), results, experiment(COST, "server"))
    assert bench.tried == []


def test_lifl_tree_is_skipped_with_four_clients():
    names = {4: set(), 20: set()}
    for planned in plan(False, ()):
        names[planned.work.clients].update(system.name for system in planned.systems)
    assert {"lifl published", "lifl shared"} <= names[20]
    assert {"lifl published", "lifl shared"} & names[4] == {"lifl shared"}


def workload(name):
    return SimpleNamespace(name=name, upload=Mock(), form_bytes=lambda _form: 7)


def test_each_format_is_uploaded_once():
    store, work = Mock(), workload("first")
    bench = Bench(store, None, None, {})
    uploaded = bench.upload(work, "updates")
    assert (uploaded.experiment, uploaded.work, uploaded.system, uploaded.bytes_in) == (
        UPLOAD,
        "first",
        "updates",
        7,
    )
    bench.upload(work, "whole")
    bench.garbage = bench.max_garbage
    assert bench.upload(work, "updates") is None
    bucket = store.server.create_bucket.return_value
    assert work.upload.mock_calls == [call(bucket, "updates"), call(bucket, "whole")]
    store.server.remove_bucket.assert_not_called()


@pytest.mark.parametrize("cause", ["workload", "garbage"])
def test_bucket_is_recreated_to_free_disk(cause):
    store, work = Mock(), workload("first")
    bench = Bench(store, None, None, {})
    bench.upload(work, "updates")
    if cause == "workload":
        work = workload("second")
    else:
        bench.garbage = bench.max_garbage + 1
    assert bench.upload(work, "updates") is not None
    assert bench.upload(work, "updates") is None
    store.server.remove_bucket.assert_called_once()


def test_only_a_complete_run_replaces_committed_results(tmp_path):
    target, resumed = tmp_path / "results.json", []
    write_json(target, Run({"machine": "other"}, [trial("tree")]).document())

    def fill(results):
        resumed.append(len(results.trials))
        results.add(trial("server"))
        if len(resumed) == 1:
            raise KeyboardInterrupt

    assert not complete(target, False, fill)
    assert ResultFile(target).trials == [trial("tree")]
    assert complete(target, False, fill)
    assert ResultFile(target).trials == [trial("server")] * 2
    assert complete(target, False, fill)
    assert resumed == [0, 1, 0]


def test_run_from_another_machine_is_not_resumed(tmp_path):
    target = tmp_path / "results.json"
    results = resume(target, restart=False)
    results.environment = {"machine": "abacus"}
    results.add(trial("server"))
    with pytest.raises(SystemExit, match=r"abacus.*--anew"):
        resume(target, restart=False)
    assert resume(target, restart=True).trials == []


def test_run_with_other_limits_is_not_resumed(results):
    results.set_environment({"limits": "strict"})
    results.set_environment({"limits": "strict", "load": "2.0"})
    assert results.environment == {"limits": "strict"}
    with pytest.raises(SystemExit, match=r"strict.*loose.*--anew"):
        results.set_environment({"limits": "loose"})
