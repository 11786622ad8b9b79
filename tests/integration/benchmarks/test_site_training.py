"""Check how the benchmark of ``Site`` computes its figures, and run each part briefly."""

import json
from dataclasses import asdict

import numpy as np
import pytest
from baselines.rounds.workload import SITES, Workload
from harness.backend import ROOT
from harness.results import read_json
from suites.micro.recording import record
from suites.sites import main, share
from support.environment import callers_proxy


def play(folder, system, rounds):
    """Summarize rounds that each have 60 s of steps, then seconds of submitting and of waiting."""
    folder.mkdir()
    workload = Workload.create(folder, 4, len(rounds), training_seconds=60)
    events = [(1, "started", 0), (1, "received", 5), (2, "received", 100)]
    now = 100
    for number, (submitting, waiting) in enumerate(rounds, 2):
        events.append((number, "trained", now + 60))
        events.append((number, "submitted", now + 60 + submitting))
        now += 60 + submitting + waiting
        events.append((number + 1, "received", now))
    for site in range(SITES):
        for number, event, time in events:
            values = {"time": time + site, "merged_at_step": None}
            workload.file(site, number, event).write_text(json.dumps(values))
    return share.summarize(system, workload)


def test_share_leaves_out_the_start_and_only_the_final_exchange_of_overlap(tmp_path, render_run):
    systems = {
        "overlap": play(tmp_path / "overlap", "overlap", [(3, 0), (5, 0), (4, 20)]),
        "waiting": play(tmp_path / "waiting", "waiting", [(8, 10), (8, 14)]),
        "nvflare": play(tmp_path / "nvflare", "nvflare", [(0, 60)]),
    }
    assert [row["share"] for row in systems.values()] == [60 / 64, 60 / 80, 60 / 120]
    assert systems["overlap"]["final_exchange_seconds"] == [24] * SITES

    results = {"megabits": share.MEGABITS, "systems": systems}
    text = render_run(main.NAME, record(results, part="share", **asdict(main.Setting())))
    assert "| 2 | 80.0 (78.0 to 82.0) | 75.0% |" in text
    assert "at least 21 s" in text


def test_step_in_place_makes_the_change_of_the_other_systems(tmp_path):
    workload = Workload.create(tmp_path, 1024, 1)
    model = workload.initial()
    expected = workload.train(0, 2, model)
    for name, values in model.items():
        assert not np.array_equal(values, expected[name])
        workload.take_step(0, 2, name, values, out=values)
        np.testing.assert_array_equal(values, expected[name])


@pytest.mark.soak
@pytest.mark.parametrize("part", main.PARTS)
def test_quick_run_renders(part, launch, render_run, tmp_path):
    if not all((ROOT / f".venv-{name}/ready").exists() for name in ("torch", "nvflare")):
        pytest.skip("needs make torch nvflare")
    file = tmp_path / "run.json"
    options = "--quick", f"--only={part}", f"--folder={tmp_path}", f"--output={file}"
    with callers_proxy():  # for the pretrained model
        status, output = launch(main.NAME, *options)
    assert status == 0, output
    (run,) = read_json(file)
    assert "| " in render_run(main.NAME, run)
