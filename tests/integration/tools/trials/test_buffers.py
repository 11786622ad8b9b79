"""Fit Gaussian Naive Bayes in real trials, whose variances only ``buffers`` keeps valid."""

import numpy as np
import pytest

from gradsharding.client import load
from gradsharding.sdk import UsageError
from gradsharding.trials import simulate

pytestmark = pytest.mark.server

CLASSES = 8
FEATURES = 512
SPREADS = np.tile([0.01, 0.1, 0.5, 1.0], FEATURES // 4)
CENTERS = np.random.default_rng(0).normal(0, 0.3, (CLASSES, FEATURES)) * (SPREADS >= 0.5)


def examples(seed):
    """Return 50 examples of each class, with the classes on the second axis."""
    return np.random.default_rng(seed).normal(CENTERS, SPREADS, (50, CLASSES, FEATURES))


def fit(index, number):
    data = examples([index, number])
    variance = data.var(axis=0)
    # Rounds protect the last name by default, and must still do so beside the user's patterns.
    return {"theta": data.mean(axis=0), "sigma": variance, "norm.running_var": variance}


def train(_weights, site):
    return fit(site.index, site.round), 1, {}


def accuracy(model):
    distances = (examples(99)[:, :, None] - model["theta"]) ** 2 / model["sigma"]
    with np.errstate(invalid="ignore"):
        costs = (distances + np.log(model["sigma"])).sum(axis=-1)
    return (costs.argmin(axis=-1) == np.arange(CLASSES)).mean()


def overshoot(deltas, shares):
    return 1.5 * (shares @ deltas)


def run(directory, rounds=3, **options):
    ones = np.ones((CLASSES, FEATURES))
    initial = {"theta": np.zeros_like(ones), "sigma": ones, "norm.running_var": ones}
    trial = simulate(
        initial, train=train, sites=2, rounds=rounds, workers=0, directory=directory, **options
    )
    return load(trial.model)


@pytest.mark.parametrize(
    ("options", "buffers"),
    [
        ({"compression": "Int1"}, ["sigma", "theta"]),
        pytest.param(
            {"method": "FedAvgM", "parameters": {"serverMomentum": 0.5}},
            ["sig*"],
            marks=pytest.mark.soak,
        ),
        pytest.param({"method": overshoot}, ["sigma"], marks=pytest.mark.soak),
    ],
    ids=["Int1", "momentum", "custom"],
)
def test_buffers_cure_negative_variances(tmp_path, options, buffers):
    ruined = run(tmp_path / "ruined", **options)
    cured = run(tmp_path / "cured", buffers=buffers, **options)

    assert ruined["sigma"].min() < 0
    assert accuracy(ruined) < 0.2
    assert accuracy(cured) > 0.95
    mean = (fit(0, 3)["sigma"] + fit(1, 3)["sigma"]) / 2
    np.testing.assert_allclose(cured["sigma"], mean)
    np.testing.assert_allclose(cured["norm.running_var"], mean)


@pytest.mark.soak
def test_trial_resumes_only_with_the_same_buffers(tmp_path):
    options = {"directory": tmp_path / "trial", "compression": "Int1"}
    with pytest.raises(UsageError, match="`buffers` 'Sigma'"):
        run(rounds=1, buffers=["Sigma"], **options)
    run(rounds=1, buffers=["sigma"], **options)

    with pytest.raises(UsageError, match="without `buffers`"):
        run(rounds=2, **options)
    assert run(rounds=2, buffers=["sigma"], resume=True, **options)["sigma"].min() > 0
