"""The trimmed mean matches a reference bit for bit, in any source order."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.reducer.infinities import first_bad, tables
from support.reducer.mean_folds import FLOATS, fold, indices, valid
from support.reducer.median_cases import cases
from support.reducer.reference import NUMPY, nearest_bf16
from support.sweeps import examples

from gradsharding._tools.verification import reference
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.trimmed_mean import trimmed
from gradsharding_reducer.task import DTYPES, FaultKind

METHOD = METHODS["FedTrimmedAvg"]


def trimmed_mean(arrays, dtype, beta, shift=0, tile=None):
    result, findings = fold(
        METHOD, arrays, [1] * len(arrays), dtype, shift, tile, parameters={"beta": beta}
    )
    return result, *indices(findings, len(arrays), dtype)


def reference_result(arrays, dtype, beta):
    return reference.trimmed_mean(
        dtype, [array.tobytes() for array in arrays], [1] * len(arrays), beta
    )


def one_by_one(values, dtype, cut):
    """Compute one element in plain Python. Return its bytes and whether the sum was finite."""
    kind = np.dtype(NUMPY[dtype])
    wide = sorted((float(x) for x in values), key=lambda x: (x, math.copysign(1, x)))
    first, *others = wide[cut : len(wide) - cut]
    for value in others:
        first += value
    mean = first / (1 + len(others))
    if dtype not in FLOATS:
        return np.array(round(mean), kind).tobytes(), True
    if dtype == "BF16":
        return np.array(nearest_bf16(mean), np.uint16).tobytes(), True
    return np.array(mean).astype(kind).tobytes(), math.isfinite(mean)


@settings(max_examples=examples(100))
@given(
    cases(),
    st.sampled_from([0, 0.1, 0.2, 0.34, 0.49]),
    st.sampled_from([8, 32 * 1024]),
    st.integers(0, 7),
    st.randoms(use_true_random=False),
)
def test_matches_reference_for_any_order_tile_and_alignment(case, beta, tile, shift, random):
    dtype, arrays = case
    cut = trimmed(beta, len(arrays))
    found = [one_by_one(column, dtype, cut) for column in zip(*arrays, strict=True)]
    expected = b"".join(element for element, _ in found)
    overflow = [at for at, (_, finite) in enumerate(found) if not finite]
    faults = {FaultKind.OVERFLOW: overflow[0]} if overflow else {}
    assert trimmed_mean(arrays, dtype, beta, shift, tile) == (
        expected,
        [None] * len(arrays),
        faults,
    )
    random.shuffle(arrays)
    assert trimmed_mean(arrays, dtype, beta, shift, tile)[0] == expected
    assert reference_result(arrays, dtype, beta) == expected


@pytest.mark.parametrize("count", [1, 2, 3, 20, 47, 48, 49, 50, 333])
@pytest.mark.parametrize("dtype", ["F32", "BF16", "U8", "I64"])
def test_many_sources_and_many_tiles(dtype, count):
    random = np.random.default_rng(count)
    raw = random.integers(0, 256, (count, 3001 * DTYPES[dtype]), np.uint8)
    arrays = [valid(row.tobytes(), dtype) for row in raw]
    assert trimmed_mean(arrays, dtype, 0.2) == (
        reference_result(arrays, dtype, 0.2),
        [None] * count,
        {},
    )


@settings(max_examples=60)
@given(tables(), st.sampled_from(FLOATS), st.sampled_from([8, 32 * 1024]))
def test_infinities_are_validated_like_the_mean(rows, dtype, tile):
    arrays = [np.array(row).astype(NUMPY[dtype]) for row in rows]
    result, bad, faults = trimmed_mean(arrays, dtype, 0.2, tile=tile)
    assert bad == first_bad(rows)
    if bad == [None] * len(rows):
        assert (result, faults) == (reference_result(arrays, dtype, 0.2), {})


def test_overflow_is_fault_unless_trimmed():
    big = float(np.finfo(np.float64).max)
    arrays = [np.array([1.0, value]) for value in (big, big, 1.0, 1.0, 1.0)]
    assert trimmed_mean(arrays, "F64", 0)[2] == {FaultKind.OVERFLOW: 1}
    assert trimmed_mean(arrays, "F64", 0.4)[1:] == ([None] * 5, {})


@pytest.mark.parametrize(
    ("beta", "sources", "cut"),
    [
        (0.29, 100, 29),
        (0.2, 5, 1),
        (0.2, 4, 0),
        (0.49, 3, 1),
        (0, 9, 0),
        (0.1, 30, 3),
        (1e-07, 9, 0),
    ],
)
def test_beta_is_treated_as_exact_decimal(beta, sources, cut):
    assert trimmed(beta, sources) == cut
