"""A folder with results is resumed or overwritten only on request."""

import numpy as np
import pytest

from gradsharding.cli import main
from gradsharding.client import load
from gradsharding.sdk import UsageError
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server

METHOD = "def scaled(deltas): return {factor} * deltas.mean(axis=0)"


def run(directory, step=1, failing=None, **options):
    """Each site counts its calls in its directory, as an optimizer does, and adds that many steps.

    ``failing`` is the round in which the second site crashes, after the first has delivered.
    """
    called = []

    def train(weights, site):
        if site.round == failing and site.round in called:
            raise KeyError("no data")
        called.append(site.round)
        with (site.directory / "calls").open("a") as calls:
            calls.write(".")
            change = step * calls.tell()
        trained = {name: tensor + change for name, tensor in weights.items()}
        return trained, 1, {"head": float(trained["head"][0])}

    def evaluate(weights, site):
        return {"step": step}

    initial = {"w": np.zeros(2, "f4"), "head": np.zeros(2, "f4")}
    defaults = {"sites": 2, "rounds": 1, "workers": 0, "exclude": ["head"]}
    return simulate(
        initial, train=train, evaluate=evaluate, directory=directory, **defaults | options
    )


def final(directory):
    return load(directory / "model.safetensors")["w"][0]


def test_results_are_neither_returned_nor_deleted_without_a_request(tmp_path, caplog):
    run(tmp_path, resume=True)  # in an empty folder
    series = (tmp_path / "series.yaml").read_text()

    for rounds in (1, 2):
        with pytest.raises(UsageError, match=r"`resume`.*`overwrite`"):
            run(tmp_path, step=10, rounds=rounds)
    assert (tmp_path / "series.yaml").read_text() == series
    with pytest.raises(UsageError, match="`method` FedMedian"):
        run(tmp_path, method="FedMedian", resume=True)
    assert caplog.messages == []

    run(tmp_path, step=10, resume=True)
    assert final(tmp_path) == 1
    assert "nothing was trained" in caplog.text

    run(tmp_path, step=10, resume=True, overwrite=True)
    assert final(tmp_path) == 10


@pytest.mark.parametrize("failing", [1, 2])
def test_resumed_trial_keeps_the_update_that_was_delivered(tmp_path, failing):
    with pytest.raises(TrialFailed, match="no data"):
        run(tmp_path, failing=failing, rounds=2)
    if failing == 2:
        with pytest.raises(UsageError, match="`resume`"):
            run(tmp_path, rounds=2)

    run(tmp_path, rounds=2, resume=True)

    assert final(tmp_path) == 1 + 2


@pytest.mark.parametrize(
    "options", [{}, pytest.param({"compression": "Int8"}, marks=pytest.mark.soak)]
)
def test_trial_without_a_successful_round_starts_afresh(tmp_path, options):
    with pytest.raises(TrialFailed, match="no data"):
        run(tmp_path, step=100, failing=1, **options)
    with (tmp_path / "series.yaml").open("a") as series:
        series.write("# mine\n")

    initial, first = run(tmp_path, **options).history

    assert final(tmp_path) == 1
    assert (initial["test_step"], first["train_head"]) == (1, 1)
    assert "# mine" in (tmp_path / "series.yaml").read_text()


def test_trial_whose_only_round_has_failed_starts_afresh(tmp_path):
    with pytest.raises(TrialFailed):
        run(tmp_path, step=float("nan"))

    assert [row["state"] for row in run(tmp_path).history] == ["Initial", "Succeeded"]


def test_trial_that_starts_afresh_takes_an_edited_method(tmp_path):
    method = tmp_path / "scaled.py"
    method.write_text(METHOD.format(factor=2))
    with pytest.raises(TrialFailed, match="no data"):
        run(tmp_path / "trial", failing=1, method=method)
    method.write_text(METHOD.format(factor=3))

    run(tmp_path / "trial", method=method)

    assert final(tmp_path / "trial") == 3


def test_scores_of_a_trial_without_rounds_are_results(tmp_path):
    run(tmp_path, rounds=0)

    with pytest.raises(UsageError, match="`resume`"):
        run(tmp_path, step=10, rounds=0)


def test_command_names_both_flags(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    np.savez("initial.npz", w=np.zeros(2))
    (tmp_path / "task.py").write_text("def train(weights, site): return {'w': weights['w'] + 1}, 1")
    command = ["simulate", "initial.npz", "--sites=1", "--function=task.py:train"]
    assert not main([*command, "--rounds=1"])
    capsys.readouterr()

    assert main([*command, "--rounds=2"]) == 2

    error = capsys.readouterr().err
    assert "--resume" in error
    assert "--overwrite" in error
    assert not main([*command, "--rounds=2", "--resume"])
    assert final(tmp_path / "trial") == 2
