"""Compare the reference that ``verify`` uses with the tests' independent implementation."""

import itertools
import math

import ml_dtypes
import numpy as np
import pytest
from support.reducer.reference import NUMPY, reference_mean

from gradsharding._tools.verification import reference
from gradsharding._tools.verification.reference import MAX_SUM_TERMS, extend_sum

WEIGHTS = [3, 2**40 + 1, 77]


def values(dtype, seed, count=5000):
    random = np.random.default_rng(seed)
    kind = np.dtype(NUMPY[dtype])
    if dtype == "BOOL":
        return np.random.default_rng(0).integers(0, 2, count, np.uint8)
    if dtype[0] in "IU":
        limits = np.iinfo(kind)
        return random.integers(
            max(limits.min, -(2**53)), min(limits.max, 2**53), count, kind, endpoint=True
        )
    # Random bits cover all exponents, including subnormals.
    bits = random.integers(0, 256, count * kind.itemsize, np.uint8).view(kind)
    with np.errstate(all="ignore"):  # casting NaN warns
        return np.where(np.isfinite(bits.astype(np.float64)), bits, kind.type(1)).astype(kind)


@pytest.mark.parametrize("dtype", sorted(NUMPY))
def test_mean(dtype):
    arrays = [values(dtype, seed) for seed in range(3)]
    got = reference.weighted_mean(dtype, (array.tobytes() for array in arrays), WEIGHTS)
    assert got == reference_mean(arrays, WEIGHTS, dtype).tobytes()


@pytest.mark.parametrize("dtype", ["F64", "F32", "F16", "BF16"])
def test_shared_infinity_is_preserved(dtype):
    arrays = [np.array([np.inf, value, -np.inf]).astype(NUMPY[dtype]) for value in (1.0, 2.0, 3.0)]
    got = reference.weighted_mean(dtype, (array.tobytes() for array in arrays), [1, 2, 1])
    assert got == np.array([np.inf, 2.0, -np.inf]).astype(NUMPY[dtype]).tobytes()


def test_bf16_rounds_to_nearest_even_including_subnormals():
    exact = [
        1 + 2**-8,
        1 + 3 * 2**-8,
        1 + 2**-8 + 2**-50,
        2.0**-133,
        2.0**-134,
        3 * 2.0**-134,
        -(2.0**-134) - 2.0**-180,
    ]
    exact += [0.0, -0.0, 1e-320, float(ml_dtypes.finfo(ml_dtypes.bfloat16).max), -1.5]
    bits = np.frombuffer(reference.narrow("BF16", np.array(exact)), np.uint16)
    expected = [
        0x3F80,
        0x3F82,
        0x3F81,
        0x0001,
        0x0000,
        0x0002,
        0x8001,
        0x0000,
        0x8000,
        0x0000,
        0x7F7F,
        0xBFC0,
    ]
    assert [hex(b) for b in bits] == [hex(b) for b in expected]


@pytest.mark.parametrize(
    ("dtype", "data", "shown"),
    [
        ("F32", b"\x00\x00\xc0\x3f", "1.5 (0x3fc00000)"),
        ("BF16", b"\xc0\x3f", "1.5 (0x3fc0)"),
        ("I8", b"\xff", "-1 (0xff)"),
        ("BOOL", b"\x01", "1 (0x01)"),
    ],
)
def test_element_shows_value_and_bits(dtype, data, shown):
    assert reference.element(dtype, data) == shown


def test_first_difference():
    assert reference.first_difference(b"abc", b"abc") is None
    assert reference.first_difference(b"abc", b"abd") == 2
    assert reference.first_difference(b"xbc", b"abd") == 0
    assert reference.first_difference(b"", b"") is None


def test_extend_sum_compacts_exactly():
    values = np.random.default_rng(1)
    blocks = [
        (values.random(3000) * 10.0 ** values.integers(-200, 200, 3000)).tolist() for _ in range(12)
    ]
    terms = []
    for block in blocks:
        extend_sum(terms, block)
        assert len(terms) < MAX_SUM_TERMS + 3000
    assert len(terms) < 10_000
    assert math.fsum(terms) == math.fsum(itertools.chain.from_iterable(blocks))


def test_bf16_rounds_every_value_and_every_tie():
    bits = np.arange(0x7F80, dtype="<u2")  # all finite values without a sign
    values = reference.widen("BF16", bits.tobytes())
    ties = (values + np.append(values[1:], 2.0**128)) / 2
    cases = [
        (values, bits),
        (np.nextafter(ties, 0), bits),
        (ties, bits + bits % 2),
        (np.nextafter(ties, np.inf), bits + 1),
        (np.array([5e-324, 1e308, np.inf]), np.array([0, 0x7F80, 0x7F80], "<u2")),
    ]
    with np.errstate(over="ignore"):
        for exact, rounded in cases:
            assert reference.narrow("BF16", exact) == rounded.tobytes()
            assert reference.narrow("BF16", -exact) == (rounded | 0x8000).tobytes()
