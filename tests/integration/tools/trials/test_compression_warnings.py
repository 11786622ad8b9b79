"""A site's warnings about compression reach whoever runs a trial, once."""

import shlex
import sys

import numpy as np
import pytest

from gradsharding.cli import main
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server

INITIAL = {"variances": np.ones(4096, "f4")}
TRAINER = """
import os
import numpy as np
from gradsharding.cli import main

SITE = os.environ["GRADSHARDING_SITE"]

def train(weights, site):
    # Each site's warning names another tensor.
    weights[SITE] = np.random.default_rng(0).standard_normal(4096, "f4") ** 4
    return weights, 1

if __name__ == "__main__":
    urls = os.environ["GRADSHARDING_INVITATION"]
    raise SystemExit(main(["join", "--urls", urls, "--function", "train.py:train", "--dir", SITE]))
"""


@pytest.fixture
def fit():
    """A worker cannot import this module, but gets a copy of a local function."""

    def train(_weights, site):
        values = np.random.default_rng(site.index).standard_normal(4096, "f4")
        return {"variances": values**2}, 1

    return train


@pytest.mark.parametrize(
    "options",
    [
        {"workers": 1, "sites": 4, "sample": 2},
        pytest.param({"workers": 0, "sites": 2}, marks=pytest.mark.soak),
    ],
    ids=["sampled-on-a-worker", "in-the-caller"],
)
def test_trial_of_a_function_warns_once(tmp_path, caplog, fit, options):
    directory = tmp_path / "trial"
    simulate(INITIAL, train=fit, rounds=8, compression="Int1", directory=directory, **options)
    for code in ("NegativeValues", "StepsUndone"):
        [message] = [message for message in caplog.messages if code in message]
        assert "'variances'" in message


def test_crash_on_negative_values_comes_with_the_warning(tmp_path, fit):
    def strict(weights, site):
        if weights["variances"].min() < 0:
            raise ValueError("math domain error")
        return fit(weights, site)

    options = {"sites": 1, "rounds": 2, "workers": 0, "directory": tmp_path / "trial"}
    with pytest.raises(TrialFailed, match="NegativeValues"):
        simulate(INITIAL, train=strict, compression="Int1", **options)


def test_join_warns_once_at_each_site_and_once_in_the_trial(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    np.savez("initial.npz", north=INITIAL["variances"], south=INITIAL["variances"])
    (tmp_path / "train.py").write_text(TRAINER)
    command = shlex.join([sys.executable, "train.py"])
    options = [
        "--members",
        "north,south",
        "--rounds",
        "2",
        "--compression",
        "Int1",
        "--dir",
        "trial",
    ]
    assert main(["simulate", "initial.npz", "--script", command, *options]) == 0
    assert capsys.readouterr().err.count("NegativeValues") == 1
    logs = [path.read_text() for path in tmp_path.glob("trial/logs/*.log")]
    assert [log.count("warning: NegativeValues") for log in logs] == [1, 1]
