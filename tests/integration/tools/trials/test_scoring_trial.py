"""Trials in which the sites only score, or score beside an evaluator."""

import json
import shlex
import sys

import numpy as np
import pytest
import safetensors.numpy

from gradsharding.cli import main
from gradsharding.trials import simulate

SCORE = """
import json, os
index = int(os.environ["GRADSHARDING_SITE_INDEX"])
with open(os.environ["GRADSHARDING_METRICS"], "w") as file:
    json.dump({"dice": [0.5, index], "num_examples": 10}, file)
"""


def evaluate(weights, site):
    return {"loss": float(weights["w"][0]) + site.index, "num_examples": 10}


def test_trial_without_rounds_needs_no_trainer_and_can_continue(tmp_path):
    options = {"sites": 2, "evaluate": evaluate, "workers": 0, "directory": tmp_path}
    initial = {"w": np.ones(2, "f4")}
    trial = simulate(initial, rounds=0, **options)
    assert trial.report.state == "Finished"
    assert trial.site_history == [
        {"round": 0, "site": "site-0", "test_loss": 1.0},
        {"round": 0, "site": "site-1", "test_loss": 2.0},
    ]
    trial = simulate(
        initial, rounds=1, train=lambda weights, _site: (weights, 1), resume=True, **options
    )
    assert [row["test_loss"] for row in trial.history] == [1.5, 1.5]


def test_sites_score_apart_from_the_evaluator_which_alone_ranks(tmp_path, capsys):
    trial = simulate(
        {"w": np.ones(2, "f4")},
        train=lambda weights, _site: ({"w": weights["w"] + 1}, 1),
        test=lambda weights: {"loss": -0.1 * float(weights["w"][0]), "num_examples": 1},
        evaluate=lambda weights, site: evaluate(weights, site) | {"own": 1},
        sites=2,
        rounds=2,
        best="loss",
        workers=0,
        directory=tmp_path,
    )
    last = trial.report.evaluations[-1]
    assert last.metrics["loss"].sites == pytest.approx({"evaluator": -0.3})
    assert last.metrics["loss (sites)"].sites == {"site-0": 3, "site-1": 4}
    assert trial.history[-1] == {
        "round": 2,
        "state": "Succeeded",
        "sites": 2,
        "test_loss": pytest.approx(-0.3),
        "test_loss (sites)": 3.5,
        "test_own": 1,
    }
    assert trial.site_history[-1] == {"round": 2, "site": "site-1", "test_loss": 4, "test_own": 1}
    assert trial.report.best.model == last.model
    assert trial.report.best.value == last.ranked == pytest.approx(-0.3)
    assert not main(["report", str(tmp_path), "--html", str(tmp_path / "page.html")])
    assert "loss (sites): mean 3.5" in capsys.readouterr().out


@pytest.mark.parametrize("options", [[], ["--secure"]])
def test_command_scores_without_a_trainer(tmp_path, monkeypatch, capsys, options):
    monkeypatch.chdir(tmp_path)
    safetensors.numpy.save_file({"w": np.ones(2, "f4")}, "model.safetensors")
    (tmp_path / "score.py").write_text(SCORE)
    command = ["simulate", "model.safetensors", "--sites", "3", "--rounds", "0", *options]
    assert main([*command, "--evaluate", shlex.join([sys.executable, "score.py"])]) == 0
    assert "dice/1: mean 1" in capsys.readouterr().out
    (scores,) = json.loads((tmp_path / "trial/report.json").read_text())["evaluations"]
    assert scores["metrics"]["dice/1"]["sites"] == {"site-0": 0, "site-1": 1, "site-2": 2}
    assert "1 (n=30)" in (tmp_path / "trial/report.html").read_text()
    commands = (tmp_path / "trial/real-bucket.txt").read_text()
    assert "--rounds 0" in commands
    assert "gradsharding report series.yaml" in commands


def test_report_of_several_has_models_by_sites_in_its_json(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name, value in (("one", 1), ("five", 5)):
        initial = {"w": np.full(2, value, "f4")}
        simulate(initial, rounds=0, sites=2, evaluate=evaluate, workers=0, directory=name)
    assert main(["report", "one", "five", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)["models_by_sites"]
    assert table["one"]["site-0"] == {"examples": 10, "scores": {"loss": 1}}
    assert table["five"]["site-1"] == {"examples": 10, "scores": {"loss": 6}}
