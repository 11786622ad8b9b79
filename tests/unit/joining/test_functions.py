"""A function trains and scores at a site, one call per round."""

import os
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.stepped_series import SteppedSeries, initial_tensors, update_key

from gradsharding.errors import StoreUnreachable
from gradsharding.joining.calls import score_model, train_round
from gradsharding.joining.errors import SetupError, TrainerFailed
from gradsharding.joining.functions import FunctionScorer, FunctionTrainer
from gradsharding.joining.options import JoinOptions
from gradsharding.joining.site_round import Outcome
from gradsharding.joining.workspace import Workspace


@pytest.fixture
def series(tmp_path):
    with MemoryStore() as store:
        yield SteppedSeries(store.bucket("federation"), tmp_path)


def train_once(series, function, **options):
    options = JoinOptions(FunctionTrainer(function, "a", 2, 5), **options)
    with series.client() as federation:
        return train_round(federation, options, Workspace(series.folder / "a", "s"))


def add_one(weights, _site):
    weights["b"] += 1
    return weights, np.int64(3), {"loss": np.float32(0.5)}


def test_each_round_is_trained_once_and_leaves_no_model(series):
    sites = []

    def train(weights, site):
        sites.append(site)
        (site.directory / f"{site.round}.safetensors").touch()
        return add_one(weights, site)

    series.publish(trainer_settings={"lr": 0.1})
    for _ in range(2):
        assert train_once(series, train) is Outcome.UPLOADED
        assert train_once(series, train) is Outcome.NOT_NEEDED
        series.close(others=0)
    model = safetensors.numpy.load(series.bucket.get("2/model.safetensors"))
    assert model["b"].tolist() == [3] * 4
    assert [(site.round, site.settings) for site in sites] == [(1, {"lr": 0.1}), (2, {})]
    assert {(site.name, site.index, site.count) for site in sites} == {("a", 2, 5)}
    left = sorted(path.name for path in (series.folder / "a").rglob("*.safetensors"))
    assert left == ["1.safetensors", "2.safetensors"]


def test_local_tensors_outlast_the_call(tmp_path):
    seen = []

    def train(weights, site):
        seen.append(weights["b"][0])
        return add_one(weights, site)

    with MemoryStore() as store:
        updates = {"tensors": {"exclude": ["b"]}}
        series = SteppedSeries(store.bucket("federation"), tmp_path, updates=updates)
        for _ in range(3):
            train_once(series, train, keeps_local=True)
            series.close(others=0)
    assert seen == [1, 2, 3]


def test_outage_is_raised_and_the_next_call_does_not_train_again(series):
    def unreachable(*_, **__):
        raise StoreUnreachable("down")

    options = JoinOptions(FunctionTrainer(add_one, "a"))
    with series.client() as federation:
        federation.upload = unreachable
        with pytest.raises(StoreUnreachable):
            train_round(federation, options, Workspace(series.folder / "a", "s"))
    assert train_once(series, lambda *_: 1 / 0) is Outcome.UPLOADED


def test_promoted_array_returns_to_the_models_dtype(series):
    series.publish(compression=None, validation=None)
    train_once(series, lambda weights, _: (weights | {"b": weights["b"] + np.ones(4)}, 1))
    update = safetensors.numpy.load(series.bucket.get(update_key(1)))
    np.testing.assert_array_equal(update["b"], np.full(4, 2, np.float32), strict=True)


@pytest.mark.parametrize(
    ("result", "outcome"),
    [
        ((None, 0), Outcome.SAT_OUT),
        ((initial_tensors() | {"w": initial_tensors()["w"] * np.nan}, 1), Outcome.SKIPPED),
    ],
)
def test_site_without_an_update_tells_the_round(series, result, outcome):
    assert train_once(series, lambda *_: result) is outcome
    assert train_once(series, add_one) is Outcome.NOT_NEEDED


@pytest.mark.parametrize(
    ("result", "named"),
    [
        (None, "not None"),
        ({"w": 1, "b": 2}, "not dict"),
        (([np.ones(2)], 1), "not list"),
        (({}, 1), "at least one"),
        (({"w": {"kernel": 1}}, 1), "'w'"),
        (({"w": 1}, 0.31), "not 0.31"),
        (({"w": 1}, -1), "not -1"),
        (({"w": 1}, {"loss": 1}), "num_examples"),
        (({"w": 1}, 1, 0.31), "metrics"),
    ],
)
def test_invalid_result_is_explained(series, result, named):
    with pytest.raises(TrainerFailed, match=f"at a in round 1: .*{named}"):
        train_once(series, lambda *_: result)
    assert series.bucket.get(update_key(1)) is None


@pytest.mark.parametrize("error", [KeyError("lr"), SystemExit(0), TimeoutError()])
def test_exception_is_the_cause_and_the_directory_is_restored(series, error):
    def train(_weights, site):
        os.chdir(site.directory)
        raise error

    before = Path.cwd()
    with pytest.raises(TrainerFailed, match="at a in round 1") as raised:
        train_once(series, train)
    assert raised.value.__cause__ is error
    assert Path.cwd() == before


def test_weights_are_not_sent_as_deltas(series):
    series.publish(content="Deltas")
    with pytest.raises(SetupError, match="deltas"):
        train_once(series, add_one)


@pytest.mark.parametrize("result", [0.9, {}, {"loss": np.nan}])
def test_scorer_without_a_valid_metric_fails(series, result):
    series.publish(evaluation="evaluations/")
    options = JoinOptions(None, FunctionScorer(lambda _: result, "a"))
    with series.client() as federation, pytest.raises(TrainerFailed):
        score_model(federation, options, Workspace(series.folder / "a", "s"))
