"""Check the comparison with the paper's algorithm: its sweep, its samples and its conclusions."""

import shutil
import time
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest
from analysis import table_rows
from analysis.planned_rounds import PlannedRound
from analysis.table_cells import (
    DEFAULT,
    FROM_LAST_UPDATE,
    IN_TURNS,
    MODELS,
    SAMPLE,
    Cell,
    Model,
    RepeatedUpdates,
    needed_mib,
)
from harness import layouts
from harness.backend import BUCKET, CallCost, critical_path
from harness.functions import Functions
from harness.native import Native
from harness.results import MICRO_RESULTS, read_json
from suites.paper import invited_series, main, site_requests
from suites.paper.measure import Bench, Measurement
from suites.paper.sample import SampledPlatform
from suites.paper.store import parse_requests, running
from suites.paper.sweep import Sweep

SURROUNDINGS = {"machine": "this", "release": "1.0", "limits": "75 MB/s"}


@pytest.fixture
def sweep(tmp_path):
    file = tmp_path / "run.json"
    main.begin(file, SURROUNDINGS, anew=False)
    return Sweep(Mock(), MODELS["vgg16"], file)


def saved_round(model, cell, seconds, usd, mode=SAMPLE):
    """Return a round of which 1,000 cost ``usd``, including the clients' requests."""
    puts = (usd - 1000 * table_rows.clients_usd(MODELS[model].layout, cell)) / 0.005
    return {**cell._asdict(), "mode": mode, **asdict(Measurement(seconds, puts=puts))}


def analyzed(model, *settings):
    rounds = [saved_round(model, *setting) for setting in settings]
    return table_rows.models({model: {"surroundings": SURROUNDINGS, "rounds": rounds}})[model]


def test_composed_time_adds_the_slowest_function_of_each_level():
    calls = [CallCost(0, 3.0, 0), CallCost(0, 5.0, 0), CallCost(1, 2.0, 0)]
    assert critical_path(calls) == 7.0


@pytest.mark.parametrize(
    ("model", "shards", "mib"), [("vgg16", 128, 128), ("vgg16", 4, 481), ("gpt2-large", 1, 8955)]
)
def test_baseline_needs_memory_for_three_shards(model, shards, mib):
    assert needed_mib(MODELS[model].layout, shards) == mib


@pytest.mark.parametrize("name", MODELS)
def test_sweep_measures_every_published_setting(sweep, name):
    sweep.bench.run.return_value = Measurement(1)
    listed = MODELS[name]
    replace(sweep, model=listed).measure_published()
    model = table_rows.models({name: read_json(sweep.file)})[name]
    near = {Cell("paper", *setting) for setting in listed.near_our_cost}
    assert {row.cell for row in model.rows} >= {*near, *listed.others, *listed.on_aws}
    assert len(model.from_last_update.times) == 3


def test_interrupted_run_resumes_with_the_missing_round(sweep):
    sweep.bench.run.side_effect = [Measurement(1), KeyboardInterrupt, Measurement(2)]
    with pytest.raises(KeyboardInterrupt):
        sweep.measure(DEFAULT, rounds=2)
    sweep.measure(DEFAULT, rounds=2)
    assert [saved["seconds"] for saved in read_json(sweep.file)["rounds"]] == [1, 2]


@pytest.mark.parametrize("key", SURROUNDINGS)
def test_run_does_not_mix_machines_releases_or_limits(sweep, key):
    with pytest.raises(SystemExit, match=f"different value of {key!r}"):
        main.begin(sweep.file, SURROUNDINGS | {key: "other"}, anew=False)


def test_memory_that_lambda_lacks_is_rejected(capsys):
    with pytest.raises(SystemExit):
        main.parse(["5gb", "--system", "ours", "--memory", "64"])
    assert "--memory is 64" in capsys.readouterr().err


def test_published_table_has_one_release_and_machine():
    runs = read_json(main.TABLE_RESULTS).values()
    setups = {(run["surroundings"]["release"], run["surroundings"]["machine"]) for run in runs}
    assert len(setups) == 1


def test_default_transfers_have_one_price_in_all_tables():
    table = table_rows.models(read_json(main.TABLE_RESULTS))
    (run,) = read_json(MICRO_RESULTS / "site_requests.json")
    for name, counted in run["results"].items():
        row = table[name].cheapest("ours")
        as_counted = table_rows.with_counted_requests(row, counted["default"])
        assert as_counted.total_usd == pytest.approx(row.total_usd)


def test_counted_requests_replace_only_the_clients_cost():
    row = analyzed("vgg16", (Cell("ours", 4, 256), 40, 3)).cheapest("ours")
    counted = table_rows.with_counted_requests(row, {"gets": 5, "puts": 2})
    assert counted.total_usd == pytest.approx(row.usd + 20 * (2 * 0.005 + 5 * 0.0004))


@pytest.mark.parametrize("cell", [Cell("paper", 4, 512), Cell("lifl", 1, 512)])
def test_clients_of_a_baseline_write_and_read_each_object_once(cell):
    usd = table_rows.clients_usd(MODELS["vgg16"].layout, cell)
    assert usd == pytest.approx(20 * cell.limit * (0.005 + 0.0004) / 1000)


def test_baseline_is_matched_only_by_one_plain_round_in_both_time_and_cost():
    between = Cell("paper", 8, 512)
    model = analyzed(
        "vgg16",
        (Cell("ours", 4, 256), 40, 3),
        (Cell("ours", 16, 256), 10, 6),
        (Cell("ours-int1", 16, 1024), 5, 1),
        (Cell("ours", 8, 256), 5, 2, IN_TURNS),
        (between, 20, 5),
        (Cell("paper", 16, 512), 11, 7),
    )
    (unmatched,) = model.unmatched
    assert unmatched.cell == between
    assert model.closest(unmatched).cell.limit == 16


@pytest.mark.parametrize(("our_usd", "functions"), [(4.0, 20), (4.8, 24), (1.0, 5)])
def test_default_meets_the_fastest_setting_of_its_cost_or_else_the_cheapest(our_usd, functions):
    model = analyzed(
        "vgg16",
        (Cell("ours", 128, 256), 3, our_usd),
        (Cell("paper", 5, 404), 48, 2.2),
        (Cell("paper", 20, 544), 11, 4.19),
        (Cell("paper", 21, 544), 10, 4.21),
        (Cell("paper", 24, 544), 9, 5.0),
    )
    assert model.rival.cell.limit == functions


def test_headline_repeats_the_setting_that_is_best_after_its_repeats(sweep):
    lucky, steady = Cell("paper", 2, 900), Cell("paper", 3, 640)
    seconds = {lucky: iter([5, 30, 30]), steady: iter([10] * 3)}
    sweep.bench.run.side_effect = lambda cell, _mode: Measurement(
        next(seconds[cell]) if cell in seconds else 1, puts=1000 * (cell in sweep.model.on_aws)
    )
    listed = Model(sweep.model.layout, near_our_cost=(lucky[1:], steady[1:]), others=())
    replace(sweep, model=listed).measure_published()
    model = table_rows.models({"vgg16": read_json(sweep.file)})["vgg16"]
    assert model.rival.cell == steady
    assert len(model.rival.times) == len(model.default.times) == 3


@pytest.mark.parametrize("name", ["resnet18", "vgg16", "gpt2-large", "5gb"])
def test_headline_has_three_rounds_of_a_default_that_lambda_would_not_slice(name):
    model = table_rows.models(read_json(main.TABLE_RESULTS))[name]
    assert min(len(model.default.times), len(model.rival.times)) >= 3
    planned = PlannedRound(model.layout, 20)
    assert planned.shards == model.default.functions
    assert "slices" not in planned._estimate


def test_requests_are_counted_by_price_class():
    counts = {"GetObject": 1, "HeadObject": 2, "ListObjectsV2": 4, "PutObject": 8}
    counts["DeleteObject"] = 16
    lines = [f'minio_api_requests_total{{name="{name}"}} {count}' for name, count in counts.items()]
    traffic = parse_requests("\n".join(lines))
    assert (traffic.gets, traffic.puts) == (3, 12)


@pytest.fixture
def store(tmp_path, monkeypatch):
    minio = shutil.which("minio")
    if minio is None:
        pytest.skip("needs the MinIO server on PATH")
    monkeypatch.setenv("SSL_CERT_FILE", "")  # Restored after the store has set it.
    with running(minio, tmp_path) as started:
        yield started


def test_site_moves_a_whole_object_in_one_request_each_way(store, tmp_path):
    counts = site_requests.count(store, layouts.uniform(20), tmp_path)
    small_reads = 4  # The page states this number.
    assert counts["whole"] == {"gets": 1 + small_reads, "puts": 1}
    assert counts["default"] == {"gets": 3 + small_reads, "puts": 2 + 3}


def test_round_of_invited_sites_has_its_share_of_the_series_requests(store, tmp_path, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_CA_BUNDLE"):
        monkeypatch.setenv(name, "")  # Restored after the suite has set it.
    counts = invited_series.count(store, layouts.small(10_000), 2, tmp_path)
    total = store.traffic(BUCKET)
    # The total includes the setup, and a busy machine moves some requests to another round.
    for kind in ("gets", "puts"):
        share = counts[kind] / getattr(total, kind)
        assert 0.5 < share * invited_series.ROUNDS < 1.5, kind


@pytest.fixture
def bench(store):
    with Native() as native, Functions() as functions:
        yield Bench(store, native, functions, RepeatedUpdates(layouts.uniform(12), 5))


@pytest.mark.parametrize(
    ("cell", "counts"),
    [(Cell("paper", 2, 1769), (2, 10, 2)), (Cell("lambda-fl", 1, 1769), (3, 7, 3))],
)
def test_sample_of_a_baseline_has_the_counts_of_its_whole_round(bench, cell, counts):
    for mode in (SAMPLE, IN_TURNS):
        measured = bench.run(cell, mode)
        assert (measured.functions, measured.gets, measured.puts) == counts


def test_our_sample_counts_the_coordinator_and_every_shard(bench):
    sampled = bench.run(Cell("ours", 2, 1769), SAMPLE)
    whole = bench.run(Cell("ours", 2, 1769), IN_TURNS)
    assert sampled.functions == whole.functions == 2
    assert sampled.seconds > sampled.function_seconds
    assert sampled.billed_seconds == pytest.approx(2 * sampled.function_seconds, rel=0.01)
    assert (sampled.gets, sampled.puts) == pytest.approx((whole.gets, whole.puts), abs=3)


def test_waiting_round_is_timed_from_its_last_update(bench, store, monkeypatch):
    cell = Cell("ours", 2, 1769)
    bench.run(cell, SAMPLE)  # This stores the updates, so that only the last is linked again.
    link, arrivals = store.link, []

    def arrive_late(_store, *keys):
        time.sleep(5)
        arrivals.append(time.monotonic())
        link(*keys)

    monkeypatch.setattr(type(store), "link", arrive_late)
    measured = bench.run(cell, FROM_LAST_UPDATE)
    (arrived,) = arrivals
    assert measured.function_seconds < measured.seconds < time.monotonic() - arrived


@pytest.mark.parametrize("is_waiting", [False, True])
def test_sliced_round_takes_its_slowest_slice_and_join(store, is_waiting):
    with Native() as native, Functions() as functions:
        bench = Bench(store, native, functions, RepeatedUpdates(layouts.small(1_000_000), 200))
        measured = bench.run_sliced(Cell("ours", 2, 1769), from_last_update=is_waiting)
    assert (measured.functions, measured.invocations) == (2, 3)
    assert measured.function_seconds < min(measured.seconds, measured.billed_seconds)
    assert measured.gets > 2 * 200


def test_sliced_round_times_one_shard_and_bills_all(store):
    with Native() as native, Functions() as functions:
        bench = Bench(store, native, functions, RepeatedUpdates(layouts.small(2_600_000), 120))
        measured = bench.run_sliced(Cell("ours", 4, 1769))
    assert (measured.functions, measured.invocations) == (4, 6)
    assert measured.billed_seconds > 2 * measured.function_seconds
    assert measured.gets > 4 * 120


@pytest.mark.parametrize(
    ("system", "fault"), [("ours", "differs from the float64 mean"), ("ours-int8", "wrong model")]
)
def test_wrong_sample_ends_the_run(bench, monkeypatch, system, fault):
    cell = Cell(system, 2, 1769)
    bench.run(cell, SAMPLE)
    read = SampledPlatform.computed_bytes

    def with_a_zero(*arguments):
        return (data[:-4] + bytes(4) for data in read(*arguments))

    monkeypatch.setattr(SampledPlatform, "computed_bytes", with_a_zero)
    with pytest.raises(SystemExit, match=fault):
        bench.run(cell, SAMPLE)
