"""Compare the reference implementations with Flower's strategies, within float32 rounding.

Flower runs in its own virtual environment. ``make flower`` creates it and runs these tests.
"""

import math
import subprocess
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from gradsharding._tools.verification import reference

ROOT = Path(__file__).parents[4]
FLOWER = ROOT / ".venv-flower"
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(
        not (FLOWER / "ready").exists(), reason="Flower is missing: run make flower"
    ),
    pytest.mark.timeout(900),
]


@pytest.fixture(scope="module", params=[3, 10, pytest.param(20, marks=pytest.mark.soak)])
def flower_run(request, tmp_path_factory):
    """Return the updates, their weights and Flower's results."""
    folder, random = tmp_path_factory.mktemp("flower"), np.random.default_rng(request.param)
    updates = random.standard_normal((request.param, 40, 25), dtype=np.float32)
    updates[0] *= 1e4
    weights = random.integers(1, 1000, request.param)
    np.savez(folder / "updates.npz", updates=updates, weights=weights)
    program = Path(__file__).with_name("flower_strategies.py")
    command = [FLOWER / "bin/python", program, folder / "updates.npz", folder / "results.npz"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=880)
    assert done.returncode == 0, done.stderr
    return updates, [int(weight) for weight in weights], np.load(folder / "results.npz")


def test_clipping_matches_flower(flower_run):
    updates, weights, results = flower_run
    bodies = [update.tobytes() for update in updates]
    base = np.zeros(updates[0].size, np.float32).tobytes()
    norms = [math.sqrt(math.fsum(reference.squared_norm("F32", body, base))) for body in bodies]
    factors = [reference.clip_factor(norm, 25.0) for norm in norms]
    assert max(factors) < 1  # 1000 normal numbers have a norm of about 32
    actual = reference.clipped_mean("F32", bodies, weights, factors, base)
    expected = results["clipping"].reshape(-1)
    largest = max(float(np.abs(u * f).max()) for u, f in zip(updates, factors, strict=True))
    assert np.all(
        np.abs(expected - np.frombuffer(actual, "<f4")) <= 4 * len(updates) * 2.0**-23 * largest
    )


@pytest.mark.parametrize("method", ["Krum", "MultiKrum", "Bulyan"])
def test_selection_method_matches_flower(flower_run, method):
    updates, weights, results = flower_run
    count = len(updates)
    byzantine = (count - 3) // (4 if method == "Bulyan" else 2)
    parameters = {"byzantine": byzantine}
    if method == "MultiKrum":
        parameters["keep"] = (count + 1) // 2
    bodies = [update.tobytes() for update in updates]
    distances = [math.fsum(sums) for sums in reference.squared_distances("F32", bodies)]
    scores = reference.krum_scores(distances, count, byzantine)
    chosen = reference.krum_choice(method, scores, **parameters)
    assert 0 not in chosen or count == 3  # the one that is 10,000 times too large
    kept = [bodies[i] for i in chosen]
    given = [1 if method == "Bulyan" else weights[i] for i in chosen]
    actual = np.frombuffer(reference.METHODS[method]("F32", kept, given, **parameters), "<f4")
    expected = results[method].reshape(-1)
    largest = np.abs(updates[chosen].reshape(len(chosen), -1)).max(axis=0)
    assert np.all(np.abs(expected - actual) <= count * 2.0**-23 * np.maximum(largest, 1.0))


@pytest.mark.parametrize(
    ("strategy", "method", "parameters"),
    [
        ("FedAvg", "FedAvg", {}),
        ("FedMedian", "FedMedian", {}),
        ("FedTrimmedAvg", "FedTrimmedAvg", {"beta": 0.2}),
        ("FedTrimmedAvg 0.4", "FedTrimmedAvg", {"beta": 0.4}),
    ],
)
def test_method_matches_flower(flower_run, strategy, method, parameters):
    updates, weights, results = flower_run
    given = weights if method == "FedAvg" else [1] * len(weights)
    bodies = [update.tobytes() for update in updates]
    actual = np.frombuffer(reference.METHODS[method]("F32", bodies, given, **parameters), "<f4")
    expected = results[strategy].reshape(-1)
    assert expected.size == actual.size
    # Sums of float32: each addition may be off by half an ulp of the largest value that is added.
    ordered = np.sort(np.abs(updates.reshape(len(updates), -1)), axis=0)
    largest = ordered[-1] if method == "FedAvg" else np.abs(actual) + ordered[len(updates) // 2]
    assert np.all(np.abs(expected - actual) <= len(updates) * 2.0**-23 * np.maximum(largest, 1.0))
    if method == "FedMedian":
        assert np.mean(expected == actual) > 0.99


@pytest.mark.parametrize(
    ("method", "parameters"),
    [
        ("FedAvgM", {"serverLearningRate": 0.7, "serverMomentum": 0.9, "nesterov": False}),
        ("FedAdagrad", {"serverLearningRate": 0.05, "beta1": 0.0, "tau": 1e-3}),
        ("FedAdam", {"serverLearningRate": 0.05, "beta1": 0.9, "beta2": 0.99, "tau": 1e-3}),
        ("FedYogi", {"serverLearningRate": 0.05, "beta1": 0.9, "beta2": 0.99, "tau": 1e-3}),
    ],
)
def test_server_optimizer_matches_flower_for_five_rounds(flower_run, method, parameters):
    """Flower's FedAdam applies bias correction, which is emulated here through the learning rate.

    Flower's FedAvgM starts with the first change as its velocity, which equals starting from zero.
    """
    updates, weights, results = flower_run
    model = np.zeros_like(updates[0])
    state = [np.zeros(model.size, np.float32)] * (1 if method == "FedAvgM" else 2)
    for number in range(1, 6):
        given = dict(parameters)
        if method == "FedAdam":
            given["serverLearningRate"] *= np.sqrt(1 - 0.99 ** (number + 1)) / (
                1 - 0.9 ** (number + 1)
            )
        moved = [(model + step / number).astype(np.float32).tobytes() for step in updates]
        body, vectors = reference.server_step(
            "F32",
            moved,
            weights,
            model.tobytes(),
            [vector.astype(np.float64) for vector in state],
            False,
            partial(reference.OPTIMIZERS[method], **given),
        )
        model = np.frombuffer(body, "<f4").reshape(model.shape)
        state = [np.frombuffer(vector, "<f4") for vector in vectors]
        expected = results[f"{method} {number}"]
        # float32 loses changes far below tau or the largest value: allow an ulp of each addend,
        # times the number of rounds so far.
        largest = np.abs(updates).max(axis=0) if method == "FedAvgM" else 1.0
        assert np.all(np.abs(expected - model) <= number * len(updates) * 2.0**-21 * (1 + largest))
