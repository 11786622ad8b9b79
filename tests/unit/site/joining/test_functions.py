"""A function trains and scores at a site, one call per round."""

import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.stepped_series import SteppedSeries, initial_tensors, model_key, noise, update_key

from gradsharding._site.joining.calls import score_model, train_round
from gradsharding._site.joining.errors import SetupError, TrainerFailed
from gradsharding._site.joining.events import Problem
from gradsharding._site.joining.functions import FunctionScorer, FunctionTrainer, SiteScorer
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.site_round import Outcome
from gradsharding._site.joining.weights import split_ties, value_samples
from gradsharding._site.joining.workspace import Workspace
from gradsharding.client import load
from gradsharding.errors import StoreUnreachable
from gradsharding.formats.metadata.loaders import ORDER
from gradsharding.formats.metadata.order import order_mark
from gradsharding.formats.selection import TensorPatterns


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


@pytest.mark.parametrize(
    ("earlier", "later", "is_moved"),
    [("a", "a", False), ("a", "b", True), (None, "b", True), ("a", None, False)],
)
def test_directory_of_an_earlier_series_is_moved_aside(series, earlier, later, is_moved):
    found = []

    def train(weights, site):
        found.append([path.name for path in site.directory.iterdir()])
        (site.directory / "optimizer").write_text(str(site.round))
        return add_one(weights, site)

    for instance in (earlier, later):
        series.publish(instance=instance)
        train_once(series, train)
        series.close(others=0)
    assert found == [[], [] if is_moved else ["optimizer"]]
    moved = [path.read_text() for path in series.folder.glob("a/previous-*/trainer/optimizer")]
    assert moved == (["1"] if is_moved else [])


@pytest.mark.parametrize(("factors", "warnings"), [((0.01, 0.01), 1), ((1.1, 0.01), 0)])
def test_small_weights_are_used_and_only_the_first_result_warns(tmp_path, factors, warnings):
    events = []

    def train(weights, site):
        return weights | {"w": factors[site.round - 1] * weights["w"]}, 1

    with MemoryStore() as store:
        series = SteppedSeries(store.bucket("federation"), tmp_path, compression=None)
        for _ in factors:
            options = JoinOptions(FunctionTrainer(train, "a"))
            with series.client() as federation:
                train_round(federation, options, Workspace(tmp_path / "a", "s"), events.append)
            series.close(others=0)
        model = safetensors.numpy.load(series.bucket.get("2/model.safetensors"))
    assert np.allclose(model["w"], np.prod(factors) * initial_tensors()["w"])
    assert sum(isinstance(event, Problem) for event in events) == warnings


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


@pytest.mark.parametrize("compression", [None, "Int8"])
def test_weights_have_the_initial_order_in_every_round(tmp_path, compression):
    names = [f"encoder.layers.{index}.attention.query.weight" for index in range(1500)]
    orders = []

    def train(weights, _site):
        orders.append(list(weights))
        return {name: array + 1 for name, array in weights.items()}, 1

    with MemoryStore() as store:
        series = SteppedSeries(store.bucket("federation"), tmp_path, compression=compression)
        initial = {name: np.zeros(1, np.float32) for name in names}
        mark = order_mark(names, ORDER)
        series.bucket.put(model_key(0), safetensors.numpy.save(initial, mark))
        series.publish()
        for _ in range(2):
            train_once(series, train)
            series.close(others=0)
        series.download(series.client())
    assert [*orders, list(load(series.model))] == [names] * 3


def test_series_without_a_recorded_order_passes_the_sorted_one(tmp_path):
    orders = []

    def train(weights, _site):
        orders.append(list(weights))
        return dict(reversed(weights.items())), 1

    with MemoryStore() as store:
        series = SteppedSeries(store.bucket("federation"), tmp_path, compression=None)
        initial = {name: np.ones(1, np.float32) for name in ("weight", "scale", "bias")}
        series.bucket.put(model_key(0), safetensors.numpy.save(initial))
        series.publish()
        for _ in range(2):
            train_once(series, train)
            series.close(others=0)
    assert orders == [["bias", "scale", "weight"]] * 2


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


@pytest.mark.parametrize("result", [0.9, {}, {"loss": "low"}, {"loss": 1, "num_examples": 0}])
def test_scorer_without_a_valid_metric_fails(series, result):
    series.publish(evaluation="evaluations/")
    options = JoinOptions(None, FunctionScorer(lambda _: result, "a"))
    with series.client() as federation, pytest.raises(TrainerFailed):
        score_model(federation, options, Workspace(series.folder / "a", "s"))


def warnings_of(series, trainer, rounds=2, **options):
    events = []
    for _ in range(rounds):
        with series.client() as federation:
            workspace = Workspace(series.folder / "a", "s")
            train_round(federation, JoinOptions(trainer, **options), workspace, events.append)
        series.close(others=0)
    return [event.message for event in events if isinstance(event, Problem)]


@pytest.mark.parametrize(
    "fit",
    [lambda _: noise(7, 1), lambda round_: noise(round_, 1), lambda round_: noise(round_, 1e7)],
    ids=["closed form", "unrelated to the model", "large sums"],
)
def test_result_that_is_no_training_step_is_quiet(tmp_path, fit):
    def train(weights, site):
        return weights | {"w": fit(site.round)}, 1

    with MemoryStore() as store:
        series = SteppedSeries(store.bucket("federation"), tmp_path, compression=None)
        for number in (1, 2, 3):
            other = initial_tensors() | {"w": 3 * fit(number)}
            body = safetensors.numpy.save(other, {"num_examples": "1"})
            series.bucket.put(update_key(number, "b"), body)
        assert warnings_of(series, FunctionTrainer(train, "a"), rounds=3) == []
        final = safetensors.numpy.load(series.bucket.get(model_key(3)))
    np.testing.assert_allclose(final["w"], 2 * fit(3), rtol=1e-6)


def test_generator_depends_on_the_seed_the_site_and_the_round(series):
    def draw(name, seed):
        def train(weights, site):
            drawn.append(site.rng.random())
            raise KeyError(weights)  # so that the round stays open

        drawn = []
        options = JoinOptions(FunctionTrainer(train, name, seed=seed))
        with series.client() as federation, pytest.raises(TrainerFailed):
            train_round(federation, options, Workspace(series.folder / "a", "s"))
        return drawn[0]

    assert draw("a", 0) == draw("a", 0)
    numbers = {draw("a", 0), draw("b", 0), draw("a", 1), draw("a", None), draw("a", None)}
    train_once(series, add_one)
    series.close(others=0)
    assert len(numbers | {draw("a", 0)}) == 6


def using(use):
    def train(weights, site):
        use(site)
        return add_one(weights, site)

    return train


@pytest.mark.parametrize(
    ("use", "position"),
    [
        (lambda site: range(9)[site.index :: site.count], (None, None)),
        (lambda site: range(9)[site.index :: site.count], (2, 4)),
        (lambda site: site.index, (0, None)),
        (lambda site: (site.name, site.round, f"{site}"), (None, None)),
    ],
)
def test_honest_use_of_the_position_is_quiet(series, use, position):
    assert warnings_of(series, FunctionTrainer(using(use), "a", *position)) == []
    assert series.bucket.get(update_key(2)) is not None


@pytest.mark.parametrize(
    ("use", "position", "named"),
    [
        (lambda site: site.index, (None, None), "site.index"),
        (lambda site: range(9)[site.index :: site.count], (None, 4), "site.index"),
        (lambda site: site.count, (None, None), "site.count"),
    ],
)
def test_position_that_nobody_set_is_refused_before_the_upload(series, use, position, named):
    with pytest.raises(SetupError, match=named):
        warnings_of(series, FunctionTrainer(using(use), "a", *position))
    assert series.bucket.get(update_key(1)) is None


def test_site_without_a_position_can_be_sent_to_a_data_loader(series):
    def train(weights, site):
        assert pickle.loads(pickle.dumps(site)).index == 0
        return add_one(weights, site)

    warnings_of(series, FunctionTrainer(train, "a"), rounds=1)
    assert series.bucket.get("1/model.safetensors") is not None


@pytest.fixture
def personal(tmp_path):
    with MemoryStore() as store:
        updates = {"tensors": {"exclude": ["b"]}}
        yield SteppedSeries(store.bucket("federation"), tmp_path, updates=updates)


def test_excluded_tensor_that_is_tied_to_an_aggregated_one_warns_once(personal):
    def train(weights, _site):
        weights["w"] += np.arange(weights["w"].size).reshape(weights["w"].shape)
        return weights | {"b": weights["w"].copy()}, 1

    (warning,) = warnings_of(personal, FunctionTrainer(train, "a"), rounds=3, keeps_local=True)
    assert "'b' is excluded" in warning
    assert "'w'" in warning


@pytest.mark.parametrize(
    ("local", "before", "trained", "is_tied"),
    [
        ("head", [1, 2], [3, 4], True),
        ("head", [3, 4], [3, 4], False),
        ("head", [0, 0], [1, 2], False),
        ("previous.embedding", [1, 2], [3, 4], False),
    ],
    ids=["tied", "frozen", "control variate", "copy"],
)
def test_equal_tensors_are_not_always_tied(local, before, trained, is_tied):
    names = ["embedding", local]
    samples = value_samples({name: np.array(before) for name in names})
    weights = {name: np.array(trained) for name in names}
    found = list(split_ties(weights, samples, TensorPatterns(exclude=[local])))
    assert found == ([(local, "embedding")] if is_tied else [])


def test_trial_scores_a_repeated_round_with_the_values_from_before_it(personal, tmp_path):
    initial = tmp_path / "initial-values.safetensors"
    safetensors.numpy.save_file({"b": np.full(4, 7, np.float32)}, initial)
    local = {"keeps_local": True, "initial_values": initial}
    seen = []

    def evaluate(weights, _site):
        seen.append(weights["b"][0])
        return {"loss": 0}

    def interrupt(*_, **__):
        raise KeyboardInterrupt

    def score():
        personal.publish(evaluation="latest.json.evaluations/0/")
        with personal.client() as federation:
            options = JoinOptions(None, SiteScorer(evaluate, "a"), **local)
            score_model(federation, options, Workspace(tmp_path / "a", "s"))
        return seen.pop()

    assert score() == 7
    with personal.client() as federation:
        federation.upload = interrupt  # after the site has stored what it trained
        options = JoinOptions(FunctionTrainer(add_one, "a"), **local)
        with pytest.raises(KeyboardInterrupt):
            train_round(federation, options, Workspace(tmp_path / "a", "s"))
    assert score() == 7
    train_once(personal, add_one, **local)
    personal.close(others=0)
    assert score() == 8
