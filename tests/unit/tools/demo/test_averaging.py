"""The demo's reference mean, round spec and concurrency count."""

from types import SimpleNamespace

import numpy as np
import pytest

from gradsharding._tools.demo import averaging
from gradsharding._tools.demo.federation import check_mean
from gradsharding.errors import RoundFailed


def test_mean_of_equal_models_is_that_model():
    model = np.random.default_rng(0).standard_normal((1000, 300), np.float32)
    model[0, :3] = -0.0, 1e-40, 3e38
    mean = averaging.weighted_mean([model] * 7, [3, 1, 4, 1, 5, 9, 2])
    assert averaging.same_bits(mean, model)


def test_mean_is_weighted_by_examples():
    mean = averaging.weighted_mean([np.float32([1, 0]), np.float32([4, 0])], [2, 1])
    assert mean.tolist() == [2.0, 0.0]


def test_check_mean_detects_any_difference():
    model = {"w": np.float32([1.0, 2.0])}
    check_mean(model, [model, model], [1, 2])
    wrong = {"w": np.nextafter(model["w"], np.float32(9))}
    with pytest.raises(RoundFailed, match="'w' differs"):
        check_mean(wrong, [model, model], [1, 2])
    with pytest.raises(RoundFailed, match="tensor names"):
        check_mean({**model, "v": model["w"]}, [model, model], [1, 2])
    assert not averaging.same_bits(np.float32([0.0]), np.float32([-0.0]))


@pytest.mark.parametrize(
    ("intervals", "most"),
    [([], 0), ([(0, 2)], 1), ([(0, 2), (2, 4)], 1), ([(0, 3), (1, 2), (2, 5), (2.5, 4)], 3)],
)
def test_peak_concurrency(intervals, most):
    assert averaging.peak_concurrency(intervals) == most


def test_round_spec_uses_four_reducers_of_128_mib():
    bucket = SimpleNamespace(origin="http://127.0.0.1:9000", name="digits")
    spec = averaging.round_spec(bucket, "digits/3", 10)
    assert (spec.function.memory_mib, spec.function.shards, spec.function.max_concurrency) == (
        128,
        4,
        4,
    )
    assert (spec.updates.prefix, spec.output.key) == (
        "digits/3/updates/",
        "digits/3/model.safetensors",
    )
    assert (spec.updates.min_count, spec.updates.max_count) == (10, 10)
