"""Noise is normally distributed, depends only on key and position, and is bit-reproducible."""

import hashlib
from statistics import NormalDist

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsharding._tools.verification import reference
from gradsharding_reducer.noise.gaussian import BLOCK_BYTES, Gaussian
from gradsharding_reducer.noise.normal import log, quantile

KEY = hashlib.sha256(b"a key").digest()


def noise(offset, count, width, key=KEY, sigma=1.0):
    values = np.zeros(count)
    Gaussian(key, sigma).add(values, offset, width)
    return values


def test_quantile_matches_standard_library():
    tails = 2.0 ** -np.arange(1.0, 54.5, 0.25)
    u = np.r_[np.linspace(1e-6, 1 - 1e-6, 5001), tails, 1 - tails[:200], 0.075, 0.925, 2.0**-54]
    u = u[(u > 0) & (u < 1)]
    wanted = [NormalDist().inv_cdf(float(x)) for x in u]
    np.testing.assert_allclose(quantile(u), wanted, rtol=2e-14, atol=1e-16)


def test_log_matches_numpy():
    x = np.r_[2.0 ** -np.arange(1, 54), np.linspace(1e-12, 0.5, 4001)]
    np.testing.assert_allclose(log(x), np.log(x), rtol=1e-15)


def test_noise_matches_golden_digest():
    found = hashlib.sha256(noise(0, 100_000, 4).tobytes()).hexdigest()
    assert found == GOLDEN


@settings(max_examples=50)
@given(
    st.sampled_from([2, 4, 8]),
    st.integers(0, 3 * BLOCK_BYTES),
    st.lists(st.integers(1, 9000), min_size=1, max_size=5),
)
def test_noise_is_independent_of_partition(width, start, lengths):
    whole = noise(start, sum(lengths), width)
    at, pieces = start, []
    for length in lengths:
        pieces.append(noise(at, length, width))
        at += length * width
    assert np.concatenate(pieces).tobytes() == whole.tobytes()


@pytest.mark.parametrize(("width", "dtype"), [(2, "BF16"), (2, "F16"), (4, "F32"), (8, "F64")])
@pytest.mark.parametrize("start", [0, 3, 32_767, 100_001])
def test_noise_matches_reference(width, dtype, start):
    expected = reference.gaussian(KEY.hex(), 0.25)(start, dtype, 30_000)
    assert noise(start, 30_000, width, sigma=0.25).tobytes() == expected.tobytes()


def test_noise_is_normal_and_independent():
    values = noise(12, 400_000, 4, sigma=3.0)
    assert abs(values.mean()) < 5 * 3 / np.sqrt(len(values))
    assert abs(values.std() / 3 - 1) < 5 / np.sqrt(2 * len(values))
    ordered = np.sort(values / 3)
    steps = (np.arange(len(values)) + 0.5) / len(values)
    distance = np.abs([NormalDist().cdf(x) for x in ordered[::100]] - steps[::100]).max()
    assert distance < 1.95 / np.sqrt(len(values))  # Kolmogorov and Smirnov at 0.1 %
    for lag in (1, 2, 8192):
        correlation = np.corrcoef(values[:-lag], values[lag:])[0, 1]
        assert abs(correlation) < 5 / np.sqrt(len(values))
    assert len(np.unique(values)) == len(values)


def test_other_keys_and_widths_give_other_noise():
    values = noise(0, 20_000, 4)
    for other in (
        noise(0, 20_000, 4, key=bytes(32)),
        noise(0, 20_000, 8),
        noise(80_000, 20_000, 4),
    ):
        assert abs(np.corrcoef(values, other)[0, 1]) < 5 / np.sqrt(len(values))


def test_noise_is_added():
    values = np.full(10, 5.0)
    Gaussian(KEY, 2.0).add(values, 40, 4)
    np.testing.assert_array_equal(values, 5.0 + noise(40, 10, 4, sigma=2.0))


GOLDEN = "5ee1fc21d547ef9cbb25dd376a03f6c0dd394c6a638fca586ca8f31807ef3ee3"
