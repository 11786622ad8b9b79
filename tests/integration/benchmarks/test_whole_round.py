"""Check the whole-round benchmark's result checks, relay and pages, and run each system briefly."""

import json
import socket
import time
import zlib
from argparse import Namespace

import numpy as np
import pytest
from baselines.rounds.workload import SITES, Workload
from harness.relay import relay
from reporting import pages
from reporting.formatting import MISSING
from suites.micro.recording import record
from suites.rounds import frameworks, main, measure

from gradsharding_reducer.quantization import dequantize, quantize


def finish(workload, choose=lambda round_, updates: updates):
    """Average the chosen updates of each round, and record the last model as every site would."""
    model = workload.initial()
    for round_ in range(1, workload.last_round):
        updates = choose(round_, [workload.train(site, round_, model) for site in range(SITES)])
        model = {name: np.mean([one[name] for one in updates], axis=0) for name in model}
    errors = {"error": workload.error(model), "share_error": workload.share_error(model)}
    for site in range(SITES):
        workload.record(site, workload.last_round, "checked", checksum=[7], **errors)


def stored(case, system, seconds, encoding="F32", site_cpu=1.0):
    is_ours = system not in frameworks.START
    results = {"seconds": seconds, "version": "9.9"}
    if is_ours:
        stages = dict.fromkeys(("upload", "notice", "aggregate", "pointer", "download"), (0.5,))
        results = {"seconds": seconds, "stages": stages, "cpu_seconds": {"site": [site_cpu]}}
    cell = {"case": case, "system": system, "encoding": encoding}
    work = {"bytes": 256 << 20, "megabits": 100 if case == "limited" else None, "revision": "abc"}
    store = "embedded" if is_ours else None
    return record(results, **cell, **work, store=store, rounds=len(seconds))


@pytest.fixture
def workload(tmp_path):
    return Workload.create(tmp_path, main.SMALL_BYTES, timed_rounds=10)


def test_updates_are_incompressible_and_differ_by_site_and_round(workload):
    model = workload.initial()
    updates = [workload.train(site, round_, model) for site in range(SITES) for round_ in (1, 2)]
    contents = {b"".join(one.values()) for one in (model, *updates)}
    assert [len(content) for content in contents] == [main.SMALL_BYTES] * 7
    assert len(zlib.compress(b"".join(contents))) > 0.9 * 7 * main.SMALL_BYTES


def test_true_mean_is_accepted(workload):
    finish(workload)
    assert measure.checked_error(workload, "F32") < 1e-7


@pytest.mark.parametrize("encoding", main.ENCODINGS)
def test_one_missing_update_in_an_early_round_is_rejected(workload, encoding):
    finish(workload, lambda round_, updates: updates[1:] if round_ == 2 else updates)
    with pytest.raises(SystemExit, match="true mean"):
        measure.checked_error(workload, encoding)


def test_noise_of_one_bit_is_accepted(workload):
    def coded(values):
        return dequantize("int1", quantize("int1", values.astype("f8")))[: len(values)]

    ((name, model),) = workload.initial().items()
    for round_ in range(1, workload.last_round):
        updates = [workload.take_step(site, round_, name, model) for site in range(SITES)]
        model = model + coded(np.mean([coded(update - model) for update in updates], axis=0))
    finish(workload, lambda _round, _updates: [{name: model}])
    assert measure.checked_error(workload, "Int1") > 1e-3


def test_bare_workload_changes_one_tensor_and_still_notices_a_missing_update(tmp_path):
    workload = Workload.create(tmp_path, 5 << 20, timed_rounds=1, is_bare=True)
    model = workload.initial()
    update = workload.train(0, 1, model)
    assert [update[name] is model[name] for name in model] == [False, True]
    finish(workload)
    assert measure.checked_error(workload, "F32") < 1e-7
    finish(workload, lambda _, updates: updates[1:])
    with pytest.raises(SystemExit, match="true mean"):
        measure.checked_error(workload, "F32")


def test_sites_with_different_models_are_rejected(workload):
    finish(workload)
    workload.record(2, workload.last_round, "checked", checksum=[8], error=None)
    with pytest.raises(SystemExit, match="different models"):
        measure.checked_error(workload, "F32")


def test_traffic_that_bypasses_a_relay_is_rejected():
    assert measure.checked_traffic([[260, 270], [280, 290]], 1000, "Int8") == [270, 280]
    with pytest.raises(SystemExit, match="12 of 1000"):
        measure.checked_traffic([[1000, 1000], [1000, 12]], 1000, "F32")


def test_connections_share_a_relays_rate_once_it_is_limited():
    is_limited = []
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        relay(f"http://127.0.0.1:{server.getsockname()[1]}", 100_000, is_limited.__len__) as link,
    ):

        def send(connections):
            for _ in range(connections):
                with socket.create_connection(link.server_address) as client:
                    client.sendall(bytes(5000))
            for _ in range(connections):
                with server.accept()[0] as accepted:
                    assert accepted.recv(5000, socket.MSG_WAITALL) == bytes(5000)

        send(1)
        is_limited.append(True)
        started = time.monotonic()
        send(4)
        # Only a lower bound, which no load on the machine can break.
        assert time.monotonic() - started > 0.17
        assert (link.uploaded, link.limited_bytes) == (25_000, [20_000, 0])


def test_publishing_replaces_only_the_measured_cells_of_one_machine(tmp_path):
    file = tmp_path / "runs.json"
    main.publish([stored("large", "ours", [9]), stored("large", "nvflare", [4])], file)
    main.publish([stored("large", "ours", [2, 3])], file)
    foreign = stored("large", "ours", [1])
    foreign["surroundings"]["machine"] = "abacus"
    with pytest.raises(SystemExit, match="abacus"):
        main.publish([foreign], file)
    assert [run["results"]["seconds"] for run in json.loads(file.read_text())] == [[2, 3], [4]]


def test_pages_show_wins_and_losses():
    runs = [
        stored("limited", "ours", [10], "Int8"),
        stored("limited", "nvflare", [40]),
        stored("large", "nvflare", [4]),
        stored("large", "flower", [30]),
        stored("large", "ours", [5, 6, 9]),
        stored("large", "revision", [15], site_cpu=4.0),
    ]
    values = pages.context()
    values["micro"]["whole_round"] = runs
    del values["micro"]["interleaved_rounds"]  # it would replace the rows of 256 MiB
    page = pages.render("rounds.md", **values)
    assert "| 256 MiB | GradsSharding F32, embedded store | 3 | 6 (5 to 9) |" in page
    assert "Mbit/s | GradsSharding Int8, embedded store | 1 | 10 |" in page
    assert "`abc`" not in page


def test_compression_table_has_both_ratios_and_cpu_times():
    ours = stored("limited", "ours", [10], "Int1")
    ours["results"]["cpu_seconds"]["reducers"] = [3]
    theirs = [stored("limited", "nvflare", [50]), stored("limited", "nvflare", [25], "float16")]
    values = pages.context()
    values["micro"]["compressed_rounds"] = [ours, *theirs]
    page = pages.render("rounds.md", **values)
    assert "Int1, embedded store | 1 | 10 | 0.20 | 0.40 | 1.00 | 3.00 |\n" in page
    assert "NVFlare 9.9, float16 | 1 | 25 |  |  |  |  |\n" in page


def run_in_turn(folder, seconds, **changes):
    """Interleave two repetitions whose rounds take the given times. Return the order of the cells."""
    names = "store", "minio", "only", "case", "encoding", "revision", "output", "mib", "rounds"
    options = Namespace(
        **dict.fromkeys((*names, "simulate")) | changes, repeats=2, compression=False
    )
    order = []

    def measure_cell(cell):
        results = {"seconds": [seconds[len(order)]]}
        if cell.system == "nvflare":
            results["version"] = "9.9"
        order.append(f"{cell.case} {cell.system}")
        return record(results, **main.settings(cell, options))

    (folder / "micro").mkdir()
    main.run_interleaved(main.select(options), options, measure_cell, folder)
    return order


def test_interleaved_ratios_pair_repetitions_and_reach_the_pages(tmp_path):
    seconds = [11, 10, 12, 9, 6, 26, 20, 13, 8, 4]
    order = run_in_turn(tmp_path, seconds, revision="abc")
    assert (
        order == ["large ours", "large nvflare", "large revision", "bare ours", "bare nvflare"] * 2
    )
    runs = json.loads((tmp_path / "micro" / main.INTERLEAVED_FILE).read_text())
    assert "ours / revision = 1.46 (0.92 to 2.00)" in main.compare(runs)
    values = pages.context()
    values["micro"]["interleaved_rounds"] = runs
    page = pages.render("rounds.md", **values)
    assert page.count("| ÷ NVFlare |") == 1
    assert page.count("| 256 MiB | GradsSharding F32, embedded store |") == 1
    assert "| 256 MiB | GradsSharding F32, embedded store | 2 \N{MULTIPLICATION SIGN} " in page
    assert "1.10 to 1.30" in page
    assert "1.50 to 2.00" in page
    assert "no save by NVFlare" in page
    assert MISSING not in page


def test_simulators_have_rows_of_their_own(tmp_path):
    order = run_in_turn(tmp_path, [4, 10, 3, 10], simulate=True)
    assert order == ["large ours", "large nvflare"] * 2
    (file,) = tmp_path.glob("micro/*.json")
    values = pages.context()
    values["micro"][file.stem] = json.loads(file.read_text())
    page = pages.render("rounds.md", **values)
    (row,) = [line for line in page.splitlines() if "both simulators" in line]
    assert row.endswith("| 3.5 (3 to 4) | 0.35 (0.30 to 0.40) |")
    assert "| 256 MiB | GradsSharding F32, embedded store |" in page
    assert MISSING not in page


@pytest.mark.parametrize("changes", [{"case": ["large"]}, {"only": ["ours"]}, {"mib": 4}])
def test_partial_interleaved_run_is_not_published(tmp_path, changes):
    run_in_turn(tmp_path, [1] * 8, **changes)
    assert [file.parent.name for file in tmp_path.rglob("*.json")] == ["begun"]


@pytest.mark.parametrize(
    "option", ["--store=minio", "--minio=/no/where", "--case=bare", "--simulate"]
)
def test_option_without_its_prerequisite_is_rejected(launch, option):
    status, output = launch("whole_round", option)
    assert status == 2
    assert option.partition("=")[2] in output.splitlines()[-1]


@pytest.mark.soak
@pytest.mark.server
@pytest.mark.parametrize("system", main.SYSTEMS)
def test_system_sends_one_model_each_way_through_its_relays(launch, render_run, tmp_path, system):
    if system in frameworks.START and not frameworks.program(system, "python").exists():
        pytest.skip(f"run make {system}")
    file = tmp_path / "run.json"
    options = "--case=limited", "--encoding=F32", "--mib=4", f"--output={file}"
    status, output = launch("whole_round", f"--only={system}", *options)
    assert status == 0, output
    (run,) = json.loads(file.read_text())
    assert [round(size / 2**22) for size in run["results"]["relayed_bytes"]] == [1, 1]
    version = frameworks.version(system) if system in frameworks.START else None
    assert "| 4 MiB at 100 Mbit/s |" in render_run(main.NAME, run, version)
