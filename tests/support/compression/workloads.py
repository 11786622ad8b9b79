"""Small models that compression damages, and similar ones that it does not."""

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import numpy as np
import pytest

CLASSES = 10
HELD_OUT = 400


class Workload(NamedTuple):
    """``train(model, site)`` returns new tensors, and ``score(model)`` is higher for a better one."""

    initial: dict
    train: Callable
    score: Callable
    sites: int


@cache
def _digits():
    datasets = pytest.importorskip("sklearn.datasets", reason="client.lock has no scikit-learn")
    pixels, labels = datasets.load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(labels))
    return (pixels[order] / 16).astype("f4"), labels[order]


def _features():
    """Return 512 random ReLU features of each digit, so that a linear model is quantized."""
    pixels, labels = _digits()
    projection = np.random.default_rng(1).standard_normal((64, 512), "f4") / 4
    return np.maximum(pixels @ projection, 0), labels


def _shares(inputs, labels, sites):
    rows = [slice(HELD_OUT + site, None, sites) for site in range(sites)]
    return [(inputs[own], labels[own]) for own in rows]


def _accuracy(logits, labels):
    return float(np.mean(logits.argmax(axis=1) == labels[:HELD_OUT]))


def _errors(logits, labels):
    """Differentiate the mean cross-entropy by the logits."""
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return (odds / odds.sum(axis=1, keepdims=True) - np.eye(CLASSES, dtype="f4")[labels]) / len(
        labels
    )


def _linear(train, inputs, labels, sites):
    def score(model):
        return _accuracy(inputs[:HELD_OUT] @ model["weight"].T, labels)

    return Workload({"weight": np.zeros((CLASSES, 512), "f4")}, train, score, sites)


def ridge(sites):
    """Each site fits a classifier fully, wherever it starts."""
    inputs, labels = _features()
    fits = [
        np.linalg.solve(x.T @ x + np.eye(512), x.T @ np.eye(CLASSES)[y]).T
        for x, y in _shares(inputs, labels, sites)
    ]
    return _linear(lambda _model, site: {"weight": fits[site]}, inputs, labels, sites)


def logistic(scale, sites=3):
    """Four columns of the data are ``scale`` times larger than the others."""
    inputs, labels = _features()
    inputs = inputs - inputs.mean(axis=0)
    inputs[:, np.argsort(inputs.std(axis=0))[-4:]] *= scale
    shares = _shares(inputs, labels, sites)
    # As an adaptive optimizer does, this takes smaller steps for the larger columns.
    rates = 0.02 / (inputs.var(axis=0) + 0.1)

    def train(model, site):
        x, y = shares[site]
        weight = model["weight"].copy()
        for _ in range(5):
            weight -= rates * (_errors(x @ weight.T, y).T @ x)
        return {"weight": weight}

    return _linear(train, inputs, labels, sites)


def naive_bayes(sites=3):
    inputs, labels = _features()
    fits = [
        {
            "means": np.stack([x[y == label].mean(axis=0) for label in range(CLASSES)]),
            "variances": np.stack([x[y == label].var(axis=0) + 0.01 for label in range(CLASSES)]),
        }
        for x, y in _shares(inputs, labels, sites)
    ]

    def score(model):
        distances = (inputs[:HELD_OUT, None] - model["means"]) ** 2
        with np.errstate(all="ignore"):
            costs = distances / model["variances"] + np.log(model["variances"])
        return _accuracy(-costs.sum(axis=2), labels)

    initial = {"means": np.zeros((CLASSES, 512), "f4"), "variances": np.ones((CLASSES, 512), "f4")}
    return Workload(initial, lambda _model, site: fits[site], score, sites)


def moving_counts(sites=3):
    """Track how often each of 4,096 codes is used. The score is the share of valid counts."""
    random = np.random.default_rng(0)
    rates = random.lognormal(-2, 3, 4096)

    def train(model, _site):
        return {"counts": (model["counts"] + random.poisson(rates)) / 2}

    def score(model):
        return float(np.mean(model["counts"] >= 0))

    return Workload({"counts": np.ones(4096, "f4")}, train, score, sites)


def mlp(*, scaffold=False, skewed=True, sites=5, rate=0.3, steps=20):
    """Widen the network of examples/client_methods. A skewed site knows only two digits."""
    pixels, labels = _digits()
    shares = _shares(pixels, labels, sites)
    if skewed:
        x, y = pixels[HELD_OUT:], labels[HELD_OUT:]
        shares = [(x[y % 5 == site % 5], y[y % 5 == site % 5]) for site in range(sites)]
    random = np.random.default_rng(0)
    layers = {
        "body": random.standard_normal((64, 64), "f4") / 10,
        "head": random.standard_normal((64, CLASSES), "f4") / 10,
    }
    shared = {f"shared.{name}": np.zeros_like(layers[name]) for name in layers if scaffold}
    own = [dict.fromkeys(layers, 0) for _ in shares]

    def train(model, site):
        trained = {name: values.copy() for name, values in model.items()}
        for _ in range(steps):
            batch = random.integers(len(shares[site][1]), size=32)
            x, y = (part[batch] for part in shares[site])
            hidden = np.tanh(x @ trained["body"])
            errors = _errors(hidden @ trained["head"], y)
            hidden_errors = errors @ trained["head"].T * (1 - hidden**2)
            for name, gradient in {"body": x.T @ hidden_errors, "head": hidden.T @ errors}.items():
                correction = model.get(f"shared.{name}", 0) - own[site][name]
                trained[name] -= rate * (gradient + correction)
        for name in layers if scaffold else ():
            change = (model[name] - trained[name]) / (steps * rate) - model[f"shared.{name}"]
            own[site][name] += change
            trained[f"shared.{name}"] += change
        return trained

    def score(model):
        return _accuracy(np.tanh(pixels[:HELD_OUT] @ model["body"]) @ model["head"], labels)

    return Workload(layers | shared, train, score, sites)


def recommender(sites=4):
    """Fine-tune 16-wide embeddings on a fifth of the items. The score is minus the RMSE of all."""
    random = np.random.default_rng(0)
    users = random.standard_normal((200, 16), "f4") / 2
    items = random.standard_normal((2000, 16), "f4") / 2
    ratings = items @ users.T
    active = random.choice(len(items), 400, replace=False)
    start = items + random.standard_normal(items.shape, "f4") / 20
    start[active] = 0

    def train(model, site):
        table = model["items"].copy()
        rated = random.choice(active, 200, replace=False)
        raters = users[site::sites]
        seen = ratings[rated, site::sites] + random.normal(0, 0.5, (len(rated), len(raters)))
        table[rated] -= 3 * (table[rated] @ raters.T - seen) @ raters / len(raters)
        return {"items": table}

    def score(model):
        return -float(np.sqrt(np.mean((model["items"] @ users.T - ratings) ** 2)))

    return Workload({"items": start}, train, score, sites)
