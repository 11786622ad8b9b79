"""``simulate()``, with its real store, runner and workers. Three sites add 1, 2 and 9."""

import asyncio
import os
import subprocess
import sys
import time

import numpy as np
import pytest

from gradsharding.client import load
from gradsharding.errors import ResourceError
from gradsharding.sdk import UsageError
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server


def run(directory, failing_round=None, **options):
    def train(weights, site):
        if (site.round, site.index) == (failing_round, 2):
            raise KeyError("no data")
        weights["w"] += site.settings["steps"][site.index % 3]
        return weights, 1, {"loss": site.round}

    defaults = {
        "initial": {"w": np.zeros(4, "f4")},
        "test": lambda weights: {"value": float(weights["w"][0])},
        "sites": 3,
        "rounds": 2,
        "workers": 1,
        "resume": True,
    }
    return simulate(
        train=train, settings={"steps": (1, 2, 9)}, directory=directory, **defaults | options
    )


def test_failed_trial_resumes_inside_an_event_loop(tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", "missing")  # Any search for credentials would fail.
    environment = dict(os.environ)
    with pytest.raises(TrialFailed, match=r"(?s)site-2 .*round 2.*in train.*no data"):
        run(tmp_path, failing_round=2)
    with pytest.raises(UsageError, match=r"`seed` 1.*`directory`"):
        run(tmp_path, seed=1)
    histories = []

    def progress(history):
        assert dict(os.environ) == environment
        histories.append(history)

    async def cell():
        return run(tmp_path, progress=progress)

    trial = asyncio.run(cell())

    assert load(trial.model)["w"].tolist() == [8] * 4
    assert trial.history == [
        {"round": 0, "state": "Initial", "sites": 0, "test_value": 0},
        {"round": 1, "state": "Succeeded", "sites": 3, "train_loss": 1, "test_value": 4},
        {"round": 2, "state": "Succeeded", "sites": 3, "train_loss": 2, "test_value": 8},
    ]
    assert histories[-1] == trial.history
    assert [row for row in trial.site_history if row["site"] == "site-2"] == [
        {"round": 1, "site": "site-2", "train_loss": 1},
        {"round": 2, "site": "site-2", "train_loss": 2},
    ]


@pytest.mark.parametrize("options", [{}, {"compression": "int8"}, {"exclude": ["own"]}])
def test_sites_that_reuse_each_others_files_get_the_right_model(tmp_path, options):
    spares = tmp_path / ".simulate/spares"
    found = []

    def train(weights, site):
        assert weights["w"] == pytest.approx(4 * (site.round - 1), abs=0.01)
        weights["w"] += (1, 2, 9)[site.index]
        return weights, 1

    def evaluate(weights, site):
        found.append(len(list(spares.iterdir())))
        return {"value": float(weights["w"][0])}

    initial = {"w": np.zeros(100, "f4"), "own": np.ones(4, "f4")}
    trial = simulate(
        initial,
        train=train,
        evaluate=evaluate,
        sites=3,
        rounds=2,
        workers=0,
        directory=tmp_path,
        **options,
    )

    assert load(trial.model)["w"] == pytest.approx(8, abs=0.01)
    assert max(found) == 1  # The other one holds the model that is being scored.
    assert not spares.exists()
    assert list(tmp_path.rglob("*.partial")) == []


def test_missing_package_names_the_extra():
    code = "import sys; sys.modules['cloudpickle'] = None; from gradsharding.trials import simulate"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "[demo]" in done.stderr.splitlines()[-1]


@pytest.mark.soak
def test_round_that_most_sites_sit_out_is_explained(tmp_path, caplog):
    def train(weights, site):
        return weights, int(site.round == 2 or site.index == 0)

    initial = {"w": np.zeros(4, "f4")}
    trial = simulate(initial, train=train, sites=2, rounds=2, workers=1, directory=tmp_path)

    assert [row["state"] for row in trial.history] == ["Skipped", "Succeeded"]
    assert "1 of 2 rounds failed" in caplog.text
    assert caplog.text.count("`min_clients`") == 1


def test_trial_that_keeps_one_round_of_updates_resumes_to_the_same_scores(tmp_path):
    expected = run(tmp_path / "all", rounds=3, workers=0).history
    run(tmp_path / "pruned", rounds=2, workers=0, keep_updates=1)

    trial = run(tmp_path / "pruned", rounds=3, workers=0, keep_updates=1)

    assert [row["test_value"] for row in trial.history] == [row["test_value"] for row in expected]
    assert [summary.files for summary in trial.report.rounds] == ["Kept"] * 3
    assert "retention: {updates: 1}" in (tmp_path / "pruned/series.yaml").read_text()


def test_trial_cannot_keep_more_updates_than_rounds(tmp_path):
    with pytest.raises(ResourceError, match="keep_updates"):
        run(tmp_path, keep_rounds=2, keep_updates=3)


@pytest.mark.soak
def test_only_the_sampled_of_a_thousand_sites_get_a_folder(tmp_path):
    trial = run(tmp_path, sites=1000, sample=2, rounds=4, keep_rounds=2)

    sampled = {name for summary in trial.report.rounds for name in summary.members}
    assert {path.name for path in (tmp_path / "sites").iterdir()} == sampled | {"evaluator"}
    assert [row["sites"] for row in trial.history] == [0, 2, 2, 2, 2]
    assert all("test_value" in row for row in trial.history)
    assert trial.report.rounds[0].files == "Pruned"


@pytest.mark.soak
def test_last_model_is_scored_although_that_outlasts_the_deadline(tmp_path):
    def slow(weights):
        if weights["w"][0]:
            time.sleep(50)
        return {"value": float(weights["w"][0])}

    trial = run(tmp_path, test=slow, rounds=1, deadline=40)

    assert [row["test_value"] for row in trial.history] == [0, 4]
