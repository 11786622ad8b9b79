"""Check the reproduction of NIID-Bench: its parts, and the result that it stores."""

from pathlib import Path

import pytest
from harness.backend import ROOT
from harness.results import read_json, write_json
from suites import niid_bench
from suites.micro import recording

from gradsharding.client import load

DEBIAN_FOLDER = Path("/usr/share/datasets/fashion-mnist")


def report(*accuracies):
    evaluations = [
        {
            "round": number,
            "frozen_at": 1.0,
            "missing": [],
            "invalid": {},
            "metrics": {"accuracy": {"mean": value}},
        }
        for number, value in enumerate(accuracies)
    ]
    members = {"site-0": {"examples": 60_000}}
    return {"evaluations": evaluations, "ancestry": {"rounds": [{"members": members}]}}


@pytest.mark.parametrize("rounds", [13, 50])
def test_only_a_complete_run_counts_as_a_reproduction(launch, render_run, tmp_path, rounds):
    is_complete = rounds == 50
    write_json(tmp_path / "parts.json", [{"last_round": rounds}])
    write_json(tmp_path / "trial/report.json", report(0.1, 0.8, *[0.7] * (rounds - 1)))
    arguments = [f"--dir={tmp_path}", f"--output={tmp_path}/run.json"]
    if not is_complete:
        arguments.append("--so-far")
    status, output = launch("niid_bench", *arguments)
    assert status == 0, output
    (run,) = read_json(tmp_path / "run.json")
    text = render_run("niid_bench", run)
    assert f"70.00% | The last of {rounds}" in text
    assert "80.00% | The best" in text
    assert (f"first {rounds} of 50" in text) != is_complete
    assert ("18.10 points below" in text) == is_complete


def test_skipped_round_does_not_count_as_trained(render_run):
    assert niid_bench.remaining_rounds([{"last_round": 50, "skipped": 1}]) == 1
    with_gap = report(0.1, *[0.7] * 51)
    del with_gap["evaluations"][7]
    results = {**niid_bench.summarize(with_gap), "published": niid_bench.PUBLISHED}
    run = recording.record(results, **niid_bench.WORKLOAD)
    assert "The last of 50" in render_run("niid_bench", run)


def test_model_that_is_still_being_scored_is_left_out():
    stopped = report(0.1, 0.8, 0.9)
    stopped["evaluations"][2] |= {"frozen_at": None, "missing": ["site-3"]}
    assert niid_bench.summarize(stopped)["curve"][-1] == {"round": 1, "accuracy": 0.8}


def test_score_on_part_of_the_test_set_is_rejected():
    incomplete = report(0.1, 0.8)
    incomplete["evaluations"][1]["missing"] = ["site-3"]
    with pytest.raises(SystemExit, match="site-3"):
        niid_bench.summarize(incomplete)


@pytest.mark.soak
@pytest.mark.skipif(not (ROOT / ".venv-torch").exists(), reason="needs `make torch`")
@pytest.mark.skipif(not DEBIAN_FOLDER.exists(), reason="needs dataset-fashion-mnist")
def test_run_in_parts_reaches_the_same_model(tmp_path):
    def train(folder, rounds):
        workload = {**niid_bench.WORKLOAD, "sites": 2, "epochs": 1, "rounds": rounds}
        niid_bench.run_part(folder, workload, DEBIAN_FOLDER)
        model = load(folder / "trial/model.safetensors")
        summary = niid_bench.summarize(read_json(folder / "trial/report.json"))
        return {name: tensor.tobytes() for name, tensor in model.items()}, summary

    model, summary = train(tmp_path / "whole", rounds=2)
    train(tmp_path / "parts", rounds=1)
    assert train(tmp_path / "parts", rounds=2) == (model, summary)
    assert summary["curve"][-1]["accuracy"] > 0.5
