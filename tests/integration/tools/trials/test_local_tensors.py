"""What the functions of a trial are given: the order, the local tensors and the generator."""

import numpy as np
import pytest

from gradsharding.numpy import save_update
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server

NAMES = ["gamma", "head", "beta"]


def run(directory, failing_round=None, **options):
    """Each training adds 1 to the site's head, which starts at 10."""

    def train(weights, site):
        assert list(weights) == NAMES
        if site.round == failing_round and (site.directory.parents[1] / "trained").exists():
            raise KeyError("no data")
        if site.round == failing_round:
            (site.directory.parents[1] / "trained").touch()
        weights["gamma"] += 1
        weights["head"] += 1
        return weights, 1, {"drawn": site.rng.random()}

    def evaluate(weights, site):
        assert list(weights) == NAMES
        return {"head": weights["head"][0], "model": site.round}

    def test(weights):
        assert list(weights) == NAMES
        return {"head": weights["head"][0]}

    initial = {"gamma": np.ones(2, "f4"), "head": np.full(2, 10.0), "beta": np.zeros(2, "f4")}
    scorer = {"test": test} if options.pop("is_central", False) else {"evaluate": evaluate}
    defaults = {"sites": 4, "sample": 2, "rounds": 3, "workers": 1, "exclude": ["head"]}
    return simulate(
        initial, train=train, directory=directory, resume=True, **scorer | defaults | options
    )


def expected_heads(trial):
    """The sample of the next round scores a model, and all sites score the last."""
    heads = {f"site-{index}": 10 for index in range(4)}
    means = []
    for summary in trial.report.rounds:
        means.append(np.mean([heads[name] for name in summary.members]))
        for name in summary.members:
            heads[name] += 1
    return [*means, np.mean(list(heads.values()))]


def test_resumed_sample_scores_with_each_sites_own_tensors(tmp_path):
    with pytest.raises(TrialFailed, match="no data"):
        run(tmp_path, failing_round=2)

    trial = run(tmp_path)

    first, second, _ = (set(summary.members) for summary in trial.report.rounds)
    assert second - first
    assert [row["test_head"] for row in trial.history] == expected_heads(trial)
    assert [row["test_model"] for row in trial.history] == [0, 1, 2, 3]
    assert len({row["train_drawn"] for row in trial.history[1:]}) == 3


def test_central_score_is_refused_once_a_site_has_changed_an_excluded_tensor(tmp_path):
    options = {"sample": None, "sites": 1, "rounds": 1, "workers": 0}
    for _ in range(2):  # Resuming must not get past it.
        with pytest.raises(TrialFailed, match=r"'head'.*`test`.*`evaluate`.*`overwrite`"):
            run(tmp_path, is_central=True, **options)

    trial = run(tmp_path, overwrite=True, **options)

    assert [row["test_head"] for row in trial.history] == [10, 11]


def score_centrally(directory, shared, *local):
    initial = {name: np.zeros(2, "f4") for name in (shared, *local)}
    file = save_update(initial, directory / "initial.safetensors", num_examples=None)
    return simulate(
        file,
        train=lambda weights, _site: ({name: array + 1 for name, array in weights.items()}, 1),
        test=lambda weights: {"value": weights[shared][0]},
        exclude=local,
        sites=1,
        rounds=1,
        workers=0,
        directory=directory / "trial",
    )


def test_central_score_allows_a_counter_and_a_methods_state(tmp_path):
    trial = score_centrally(tmp_path, "fc.weight", "own.fc.weight", "bn.num_batches_tracked")

    assert [row["test_value"] for row in trial.history] == [0, 1]


@pytest.mark.parametrize(
    ("shared", "head"),
    [("0.weight", "2.0.weight"), ("fc.weight", "head.fc.weight"), ("fc.weight", "own.head.weight")],
)
def test_central_score_is_refused_for_a_private_head(tmp_path, shared, head):
    with pytest.raises(TrialFailed, match=rf"'{head}'.*'own\.fc\.weight'"):
        score_centrally(tmp_path, shared, head)


def test_central_score_of_an_excluded_frozen_tensor_is_quiet(tmp_path, caplog):
    trial = run(tmp_path, is_central=True, exclude=["beta"], sample=None, sites=2, rounds=2)

    assert [row["test_head"] for row in trial.history] == [10, 11, 12]
    assert caplog.messages == []


@pytest.mark.soak
def test_history_does_not_depend_on_workers_or_resuming(tmp_path):
    options = {"compression": "Int8", "keep_rounds": 2}
    whole = run(tmp_path / "whole", workers=2, **options)
    with pytest.raises(TrialFailed):
        run(tmp_path / "resumed", failing_round=2, **options)

    assert run(tmp_path / "resumed", **options).history == whole.history
    assert [row["test_head"] for row in whole.history] == expected_heads(whole)
