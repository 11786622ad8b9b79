"""Check the cells of the paper's table, their composed times, and resuming a run."""

import shutil
from unittest.mock import Mock

import pytest
from analysis import table_rows
from analysis.table_cells import (
    MODELS,
    PAPER_SIZES,
    Cell,
    RepeatedUpdates,
    cells,
    model_of,
    sequential_bytes,
)
from baselines.ours import GradsSharding
from baselines.systems import Paper
from harness import layouts
from harness.backend import CallCost
from harness.functions import Functions
from harness.machine import machine
from harness.native import Native
from harness.results import write_json
from suites.paper.main import measure_missing, parse, require_our_row, with_earlier_rows
from suites.paper.measure import Bench, critical_path
from suites.paper.store import parse_requests, running

from gradsharding.planning.estimates.recommendation import memory_candidates


def test_composed_time_adds_the_slowest_function_of_each_level():
    calls = [CallCost(0, 3.0, 0), CallCost(0, 5.0, 0), CallCost(1, 2.0, 0)]
    assert critical_path(calls) == 7.0


def test_trees_fit_every_model_but_the_largest():
    trees = {"lambda-fl", "lifl"}
    assert trees <= set(cells(MODELS["gpt2-large"], 16))
    assert trees.isdisjoint(cells(MODELS["5gb"], 16))


@pytest.mark.parametrize("model", MODELS)
def test_paper_is_offered_every_size_that_plan_considers(model):
    possible = cells(MODELS[model], 16)
    sizes = [possible[system].memory_mib for system in PAPER_SIZES if system in possible]
    assert sizes == list(memory_candidates(sizes[0]))


@pytest.mark.parametrize(
    ("larger", "best_mib"),
    [
        ({"seconds": 80}, 1769),
        ({"seconds": 97}, 1056),
        ({"seconds": 80, "surroundings": {"machine": "another"}}, None),
    ],
)
def test_best_size_of_the_paper_is_chosen_within_one_run(larger, best_mib):
    result = {
        "functions": 16,
        "at_once": 2,
        "elapsed_seconds": 1,
        "function_seconds": [1],
        "usd": 1,
        "idle_share": 0.5,
    }
    rounds = {
        "paper-our-shards": [{**result, "memory_mib": 1056, "seconds": 100}],
        "paper-1769": [{**result, "memory_mib": 1769, **larger}],
    }
    best = table_rows.models({"5gb": {"in_turns": rounds}})["5gb"].best_paper
    assert (best and best.memory_mib) == best_mib


@pytest.mark.parametrize(("model", "memory_mib"), [("vgg16", 256), ("5gb", 1056)])
def test_paper_with_our_shards_gets_at_least_our_memory(model, memory_mib):
    assert cells(MODELS[model], 16)["paper-our-shards"] == Cell(Paper(16), memory_mib)


@pytest.mark.parametrize(
    ("system", "functions", "models"),
    [("ours", 16, 20 / 16), ("paper", 4, 21 / 4), ("lambda-fl", 5, 6 + 5), ("lifl", 11, 4 + 4 + 4)],
)
def test_sequential_bytes_follow_the_longest_path(system, functions, models):
    model = MODELS["vgg16"]
    cell = cells(model, 16)[system]
    assert sequential_bytes(model, cell, functions) == models * model.layout.size


def test_wide_variant_lets_both_systems_use_128_functions():
    wide = cells(model_of("5gb", "wide"), 16)
    assert wide == {
        "ours-wide": Cell(GradsSharding(None, max_concurrency=128), 256),
        "paper-wide": Cell(Paper(128), 256),
    }


@pytest.mark.parametrize(
    ("system", "functions", "objects"), [("paper", 4, 4), ("paper-wide", 128, 128), ("lifl", 11, 1)]
)
def test_clients_of_a_baseline_write_and_read_each_object_once(system, functions, objects):
    usd = table_rows.clients_usd("vgg16", system, functions)
    assert usd == pytest.approx(20 * objects * (0.005 + 0.0004) / 1000)


def test_variant_is_read_from_its_own_run():
    result = {
        "functions": 128,
        "memory_mib": 256,
        "at_once": 4,
        "seconds": 1.0,
        "elapsed_seconds": 32.0,
        "function_seconds": [1],
        "usd": 0.002,
        "idle_share": 0.5,
    }
    plan = {"shards": 16, "memory_mib": 256}
    runs = {"vgg16-wide": {"plan": plan, "in_turns": {"paper-wide": [result]}}}
    assert table_rows.models(runs)["vgg16"].rows == {}
    row = table_rows.models(runs, "wide")["vgg16"].rows["paper-wide"]
    assert row.total_usd == pytest.approx(2 + 13.824)


def test_second_invocation_of_a_shard_is_not_a_further_function():
    result = {
        "functions": 16,
        "function_seconds": [1.0] * 20,
        "memory_mib": 256,
        "at_once": 4,
        "seconds": 1.0,
        "elapsed_seconds": 5.0,
        "usd": 0.002,
        "idle_share": 0.5,
    }
    plan = {"shards": 16, "memory_mib": 256}
    model = table_rows.models({"vgg16": {"plan": plan, "in_turns": {"ours": [result]}}})["vgg16"]
    assert model.rows["ours"].functions == 16
    assert model.sequential_bytes["ours"] / 75e6 == pytest.approx(9.0, abs=0.05)


def test_row_of_another_model_is_rejected(capsys):
    with pytest.raises(SystemExit):
        parse(["5gb", "--systems", "ours-1-shard"])
    assert "5gb has no row ours-1-shard" in capsys.readouterr().err


def test_model_without_rounds_has_no_figures():
    model = table_rows.models({})["gpt2-large"]
    assert model.rows == {}
    assert model.best_paper is None


def test_requests_are_counted_by_price_class():
    counts = {"GetObject": 1, "HeadObject": 2, "ListObjectsV2": 4, "PutObject": 8}
    counts["DeleteObject"] = 16
    lines = [f'minio_api_requests_total{{name="{name}"}} {count}' for name, count in counts.items()]
    traffic = parse_requests("\n".join(lines))
    assert (traffic.gets, traffic.puts) == (3, 12)


def test_interrupted_run_resumes_with_the_missing_cell(tmp_path):
    file = tmp_path / "run.json"
    plan = {"shards": 16, "memory_mib": 256}
    write_json(file, {"surroundings": {"machine": machine()}, "plan": plan})
    first = {"seconds": 1, "usd": 1, "idle_share": 0}
    second = {**first, "seconds": 2}
    bench = Mock()
    bench.room_for.return_value = 4
    bench.run.side_effect = [first, KeyboardInterrupt, second]
    options = parse(["vgg16", "--systems", "ours", "paper"])
    with pytest.raises(KeyboardInterrupt):
        measure_missing(bench, file, options)
    run = measure_missing(bench, file, options)
    assert run["in_turns"] == {"ours": [first], "paper": [second]}


@pytest.mark.parametrize(("flags", "ours"), [([], "ours"), (["--variant=wide"], "ours-wide")])
def test_run_without_our_row_cannot_be_published(flags, ours):
    systems = parse(["vgg16", *flags]).systems
    rounds = {system: [{}] for system in systems}
    require_our_row({"in_turns": rounds}, systems)
    del rounds[ours]
    with pytest.raises(SystemExit, match=f"--systems {ours},"):
        require_our_row({"in_turns": rounds}, systems)


def test_partial_run_keeps_earlier_rows_with_their_own_machine():
    def run_on(name, *systems):
        rounds = {system: [{"measured_on": name}] for system in systems}
        return {"surroundings": {"machine": name}, "in_turns": rounds}

    first = run_on("first", "ours", "ours-1-shard", "paper", "lifl")
    second = with_earlier_rows(run_on("second", "ours", "lifl"), first)
    third = with_earlier_rows(run_on("third", "ours"), second)
    assert third["in_turns"] == {
        "ours": [{"measured_on": "third"}],
        "ours-1-shard": [{"measured_on": "first", "surroundings": {"machine": "first"}}],
        "lifl": [{"measured_on": "second", "surroundings": {"machine": "second"}}],
        "paper": [{"measured_on": "first", "surroundings": {"machine": "first"}}],
    }


@pytest.mark.skipif(not shutil.which("minio"), reason="needs the MinIO server on PATH")
def test_rounds_on_linked_updates_give_the_mean(tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "")  # Restored after the store has set it.
    work = RepeatedUpdates(layouts.small(), 5)
    minio = shutil.which("minio")
    with Native() as native, Functions() as functions, running(minio, tmp_path) as store:
        bench = Bench(store, native, functions, work)
        ours = bench.run(Cell(GradsSharding(None), 1769), at_once=1)
        paper = bench.run(Cell(Paper(2), 1769), at_once=1)
        sampled = bench.run(Cell(Paper(2), 1769), at_once=1, sample=1)
        lossy = bench.run(bench.sized(Cell(GradsSharding(None, encoding="int8"))), at_once=1)
    assert lossy["error"] == 0
    assert len(sampled["function_seconds"]) == 1
    assert (sampled["functions"], sampled["gets"], sampled["puts"]) == (2, 10, 2)
    assert ours["error"] < 1e-7
    assert (ours["functions"], paper["functions"]) == (1, 2)
    assert (paper["gets"], paper["puts"]) == (10, 2)
