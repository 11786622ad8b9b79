"""The noise kernel gives the bits of the numpy implementation."""

import numpy as np
import pytest

from gradsharding_reducer import kernels
from gradsharding_reducer.gaussian import BLOCK_BYTES, Gaussian
from gradsharding_reducer.kernels import noise as noise_kernel
from gradsharding_reducer.normal import quantile


@pytest.mark.parametrize("count", [1, 3, 255, 256, 257, 20_001])
@pytest.mark.parametrize("width", [2, 4, 8])
def test_noise_matches_numpy(monkeypatch, width, count):
    native = np.random.default_rng(count).standard_normal(count)
    plain, noise = native.copy(), Gaussian(b"key", 0.37)
    noise.add(native, BLOCK_BYTES - 101, width)
    monkeypatch.setenv(kernels.VARIABLE, "numpy")
    noise.add(plain, BLOCK_BYTES - 101, width)
    assert native.tobytes() == plain.tobytes()


def test_rare_words_match_numpy():
    """Cover the far tails, both ends, and the borders between the approximations."""
    top = 2**53 - 1
    borders = [0, *(2**bit for bit in range(53)), *(int(p * 2**53) for p in (0.075, np.exp(-25)))]
    low = np.clip(np.add.outer(borders, np.arange(-8, 9)).ravel(), 0, top).astype(np.uint64)
    anywhere = np.random.default_rng(0).integers(0, top, 5300, np.uint64)
    low = np.concatenate([low, anywhere >> np.arange(5300, dtype=np.uint64) % np.uint64(53)])
    upper = np.concatenate([low, np.uint64(top) - low])
    values = np.full(len(upper), -0.0)
    noise_kernel.load().add((upper << np.uint64(11) | np.uint64(0x5A5)).tobytes(), 1.0, values)
    assert values.tobytes() == quantile((upper.astype(np.float64) + 0.5) * 2.0**-53).tobytes()


@pytest.mark.parametrize(
    "values", [np.zeros(3), np.zeros(4, np.float32), np.zeros(4)[::2], np.frombuffer(bytes(16))]
)
def test_binding_rejects_values_that_do_not_fit(values):
    with pytest.raises(ValueError, match="16 writable"):
        noise_kernel.load().add(bytes(16), 1.0, values)
