"""Check the parts of the component benchmarks that need no real store."""

import os
import sys

import pytest
from harness import layouts, quota
from harness.results import read_json, write_json
from suites.micro import methods, peaks, recording
from suites.rounds import revisions
from support.round_kit import spec

from gradsharding_reducer.methods import METHODS, built_in


@pytest.mark.parametrize("mib", [1, 20, 512])
def test_uniform_layout_has_requested_size(mib):
    assert layouts.uniform(mib).size == mib << 20


@pytest.mark.parametrize("sources", [2, 20])
def test_every_method_can_be_timed(sources):
    rows = methods.contenders(sources)
    assert rows.keys() | set(methods.SAME_FOLD_AS_FEDAVG) > built_in().keys()
    assert methods.TARGETS.keys() | {name for name, _ in methods.SPEEDUPS} < rows.keys()
    for dtype in (*methods.DTYPES, *methods.UNSIGNED):
        arrays = methods.updates(dtype, sources, 1 << 16)
        for method in rows.values():
            if method.takes(dtype):
                assert methods.rate(method, dtype, arrays) > 0, (method.name, dtype)


@pytest.mark.parametrize("clients", [7, 20, 200])
def test_peaks_has_a_valid_spec_for_every_method(clients):
    names = peaks.contenders()
    assert built_in().keys() < set(names)
    for name in names:
        writes_state = METHODS[name.partition(",")[0]].vectors
        parsed = spec(
            aggregation=peaks.aggregation(name, clients),
            updates_minCount=clients,
            updates_maxCount=clients,
            **({"output_statePrefix": "state/"} if writes_state else {}),
        )
        assert (parsed.aggregation.max_norm is None) == (name in METHODS)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_sweep_keeps_cgroups_of_live_processes(tmp_path):
    live, exited = (tmp_path / f"gradsharding-bench-{pid}" for pid in (os.getpid(), 1 << 30))
    live.mkdir()
    exited.mkdir()
    quota.sweep(tmp_path)
    assert list(tmp_path.iterdir()) == [live]


def test_run_replaces_only_the_run_with_its_options(tmp_path):
    file = tmp_path / "peaks.json"
    stored = [recording.record("old", clients=clients) for clients in (20, 200)]
    write_json(file, stored)
    assert not recording.replace_run(file, recording.record("new", clients=2))
    assert read_json(file) == stored
    assert recording.replace_run(file, recording.record("new", clients=200))
    assert [run["results"] for run in read_json(file)] == ["old", "new"]


def test_first_default_run_is_published(tmp_path, monkeypatch):
    monkeypatch.setattr(recording, "DIRECTORY", tmp_path)
    monkeypatch.setattr(recording, "MICRO_RESULTS", tmp_path / "micro")
    monkeypatch.setattr(recording, "write_pages", lambda: None)
    recording.save("new", recording.record("small", clients=2), None)
    assert not (tmp_path / "micro").exists()
    recording.save("new", recording.record("default", clients=20), None, is_default=True)
    assert [run["results"] for run in read_json(tmp_path / "micro/new.json")] == ["default"]


def test_export_rejects_unknown_revision(tmp_path):
    with pytest.raises(SystemExit, match="--revision no-such-commit"):
        revisions.export("no-such-commit", tmp_path / "revision")


def test_methods_run_stores_the_selected_methods(smoke):
    run = smoke("methods", "--sources=2", "--repeats=1", "--only=Norms", "--only=ModularSum")
    results = run["results"]
    assert results.keys() == {"Norms", "ModularSum"}
    assert results["Norms"]["F32"]["mb_per_second"] > 0
    assert results["ModularSum"]["U32"]["speedup"] > 0
