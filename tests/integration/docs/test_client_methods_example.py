"""Each method of the example gives the model and the scores of a plain loop."""

import runpy

import numpy as np
import pytest
from support.tutorials import ROOT

from gradsharding.client import load

pytestmark = pytest.mark.server

ROUNDS = 3
SITES = range(5)
STEPS = 20
RATE = 0.3


@pytest.fixture(scope="module")
def example():
    """The file's functions belong to no importable module, as when it runs as a script."""
    return runpy.run_path(str(ROOT / "examples/client_methods/methods.py"))


def descend(example, start, site, correction):
    model = start
    for _ in range(STEPS):
        gradients = example["gradients"](model, *example["data"](site))
        model = {
            name: model[name] - RATE * (gradients[name] + correction(model, name)) for name in model
        }
    return model


def mean(models, weights=None):
    return {
        name: np.average([model[name] for model in models], axis=0, weights=weights)
        for name in models[0]
    }


def sizes(example):
    return [len(example["data"](site)[1]) for site in SITES]


def fedprox(example, model):
    while True:
        yield [model for _ in SITES]

        def proximal(local, name, start=model):
            return 0.1 * (local[name] - start[name])

        model = mean([descend(example, model, site, proximal) for site in SITES], sizes(example))


def fedper(example, model):
    models = [model for _ in SITES]
    while True:
        yield models
        trained = [descend(example, models[site], site, lambda *_: 0) for site in SITES]
        body = mean(trained, sizes(example))["body"]
        models = [{"body": body, "head": own["head"]} for own in trained]


def scaffold(example, model):
    controls = [{name: 0 * array for name, array in model.items()} for _ in SITES]
    while True:
        yield [model for _ in SITES]
        server = mean(controls)
        trained = []
        for site in SITES:
            drift = {name: server[name] - controls[site][name] for name in model}
            local = descend(example, model, site, lambda _, name, drift=drift: drift[name])
            controls[site] = {
                name: (model[name] - local[name]) / (STEPS * RATE) - drift[name] for name in model
            }
            trained.append(local)
        model = mean(trained)


def accuracy(example, models):
    hits = []
    for site, model in enumerate(models):
        x, y = example["data"](site, held_out=True)
        hits.extend((np.tanh(x @ model["body"]) @ model["head"]).argmax(axis=1) == y)
    return np.mean(hits)


@pytest.mark.parametrize("plain_loop", [fedprox, fedper, scaffold])
def test_method_matches_its_plain_loop(example, plain_loop, tmp_path, caplog):
    loop = plain_loop(example, example["initial_model"]())
    expected = [next(loop) for _ in range(ROUNDS + 1)]

    train = example[plain_loop.__name__]
    trial = example["run"](train, ROUNDS, best="accuracy", workers=1, directory=tmp_path)

    scores = [accuracy(example, models) for models in expected]
    assert [row["test_accuracy"] for row in trial.history] == pytest.approx(scores)
    assert trial.report.best.value == pytest.approx(max(scores))
    for site, model in enumerate(expected[-1]):
        is_personal = plain_loop is fedper
        final = load(
            tmp_path / f"sites/site-{site}/model.safetensors" if is_personal else trial.model
        )
        for name, array in model.items():
            np.testing.assert_allclose(final[name], array, atol=1e-9)
    assert caplog.messages == []
