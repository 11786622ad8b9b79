"""A site warns when compression damages a model, and the advice in the warning repairs it."""

import logging
from functools import partial

import numpy as np
import pytest
import safetensors.numpy
from support.compression import workloads
from support.compression.closed_loop import code_and_tensor, run
from support.stepped_series import model_key, noise

from gradsharding.client import Federation

SCAFFOLD = partial(workloads.mlp, scaffold=True, skewed=False, sites=2, steps=5)


@pytest.fixture(autouse=True)
def _no_check_is_skipped(caplog, request):
    """A check hides its own errors, so a broken one would pass for silent."""
    caplog.set_level(logging.DEBUG, "gradsharding.client")
    yield
    errors = [record.exc_info for record in caplog.get_records("call") if record.exc_info]
    assert bool(errors) == ("failing_check" in request.node.name), errors


@pytest.mark.parametrize(
    ("workload", "rounds", "diloco", "warning"),
    [
        (partial(workloads.ridge, 2), 20, False, ("StepsUndone", "weight")),
        (partial(workloads.ridge, 10), 30, True, ("StepsUndone", "weight")),
        (workloads.recommender, 20, False, ("RowsDrift", "items")),
        (SCAFFOLD, 100, False, ("StepsUndone", "shared.body")),
    ],
    ids=["ridge", "ridge-with-momentum", "recommender", "scaffold"],
)
@pytest.mark.slow
def test_int4_repairs_what_int1_is_warned_of(tmp_path, workload, rounds, diloco, warning):
    exact = run(workload(), None, rounds, tmp_path, diloco=diloco)
    damaged = run(workload(), "int1", rounds, tmp_path, diloco=diloco)
    repaired = run(workload(), "int4", rounds, tmp_path, diloco=diloco)
    assert damaged.score < exact.score - 0.02
    assert damaged.warnings == [warning]
    assert repaired.score > exact.score - 0.01
    assert repaired.warnings == []


def test_int4_repairs_unscaled_columns_which_no_check_detects(tmp_path):
    workload = workloads.logistic(100)
    exact = run(workload, None, 20, tmp_path)
    assert run(workload, "int1", 20, tmp_path).score < exact.score - 0.02
    assert run(workload, "int4", 20, tmp_path).score > exact.score - 0.01


@pytest.mark.parametrize(
    ("workload", "encoding", "buffers"),
    [
        (workloads.naive_bayes, "int1", ["means", "variances"]),
        (workloads.moving_counts, "int4", ["counts"]),
        (workloads.moving_counts, "int8", ["counts"]),
    ],
)
def test_buffers_repair_negative_values(tmp_path, workload, encoding, buffers):
    exact = run(workload(), None, 10, tmp_path)
    damaged = run(workload(), encoding, 10, tmp_path)
    assert damaged.score < exact.score - 0.1
    assert damaged.warnings.count(("NegativeValues", buffers[-1])) == 1
    assert run(workload(), encoding, 10, tmp_path, buffers=buffers) == (exact.score, [])


def test_exact_variances_repair_naive_bayes_with_int4_but_not_with_int1(tmp_path):
    fit = partial(run, workloads.naive_bayes(), rounds=10, folder=tmp_path)
    exact = fit(None)
    assert fit("int4").score < exact.score - 0.1
    assert fit("int4", buffers=["variances"]).score > exact.score - 0.01

    still_damaged = fit("int1", buffers=["variances"])
    assert still_damaged.score < exact.score - 0.1
    assert ("StepsUndone", "means") in still_damaged.warnings


@pytest.mark.parametrize(
    ("workload", "diloco"),
    [
        (partial(workloads.logistic, 1), False),
        (partial(workloads.mlp, steps=5), True),
        (partial(workloads.mlp, skewed=False, sites=2), False),
    ],
    ids=["scaled-columns", "skewed-with-momentum", "two-sites"],
)
def test_healthy_model_gets_no_warning(tmp_path, workload, diloco):
    outcome = run(workload(), "int1", 30, tmp_path, diloco=diloco)
    assert outcome.score > 0.9
    assert outcome.warnings == []


def test_converged_model_may_move_back_and_forth(tmp_path):
    best = noise(0, 1)
    random = np.random.default_rng(1)

    def train(model, _site):
        return {"w": 0.2 * model["w"] + 0.8 * best + noise(random)}

    def score(model):
        return -(model["w"] - best).std()

    outcome = run(workloads.Workload({"w": best}, train, score, 4), "int1", 20, tmp_path)
    assert outcome.score > -0.02
    assert outcome.warnings == []


def start(compressed, values, **options):
    series = compressed(compression="Int1", **options)
    series.bucket.put(model_key(0), safetensors.numpy.save({"w": values}))
    series.publish()
    return series


def take_part(series, client, values):
    series.download(client)
    client.upload({"w": values}, num_examples=1)
    series.close(others=0)


def warnings_of(series):
    """Leave out the warnings about the trainer, since ``take_part`` does ignore the model."""
    messages = [message for message in series.messages if "this site's update" not in message]
    return [code_and_tensor(message) for message in messages]


def test_site_that_missed_the_rounds_is_warned_from_their_patches(compressed, tmp_path):
    series = start(compressed, noise(0))
    series.download(series.client())
    other = Federation(urls=series.urls(client="b"), state_dir=tmp_path / "other")
    for _ in range(8):
        take_part(series, other, noise(1))
    assert warnings_of(series) == [("StepsUndone", "w")]

    series.messages.clear()
    series.download(series.client())
    assert warnings_of(series) == [("StepsUndone", "w")]


@pytest.mark.parametrize("content", ["Weights", "Deltas"])
@pytest.mark.parametrize("dtype", ["f2", "f8"])
def test_restarted_site_is_warned_before_it_trains_on_negative_values(compressed, content, dtype):
    variances = (noise(0, 1) ** 2).astype(dtype)
    series = start(compressed, np.ones_like(variances), updates={"content": content})
    take_part(series, series.client(), variances - (content == "Deltas"))
    series.download(series.client())
    assert warnings_of(series) == [("NegativeValues", "w")]


def test_zeros_that_only_other_sites_train_may_turn_negative(tmp_path):
    def train(model, site):
        return {"w": model["w"] + site * noise(0)}

    workload = workloads.Workload({"w": noise(0, 0)}, train, lambda model: model["w"].min(), 2)
    outcome = run(workload, "int8", 2, tmp_path)
    assert outcome.score < 0
    assert outcome.warnings == []


def test_failing_check_does_not_fail_the_round(compressed):
    series = start(compressed, noise(0))
    client = series.client()
    series.download(client)
    (client.state_folder / "nonnegative.record").mkdir()
    take_part(series, client, noise(1))
    assert series.download(client).bytes_received < noise(0).nbytes / 20
    assert series.messages == []
