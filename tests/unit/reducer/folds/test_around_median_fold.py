"""Bulyan's second step matches a reference bit for bit, in any source order."""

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
from gradsharding_reducer.task import DTYPES, FaultKind

METHOD = METHODS["Bulyan"]


def around_median(arrays, dtype, byzantine, shift=0, tile=None):
    result, findings = fold(
        METHOD,
        arrays,
        [1] * len(arrays),
        dtype,
        shift,
        tile,
        parameters={"byzantine": byzantine},
    )
    return result, *indices(findings, len(arrays), dtype)


def reference_result(arrays, dtype, byzantine):
    return reference.around_median(
        dtype, [array.tobytes() for array in arrays], [1] * len(arrays), byzantine
    )


def one_by_one(values, dtype, byzantine):
    """Compute one element in plain Python. Return its bytes and whether the sum was finite."""
    kind = np.dtype(NUMPY[dtype])
    wide = sorted((float(x) for x in values), key=lambda x: (x, math.copysign(1, x)))
    count = len(wide)
    middle = wide[(count - 1) // 2] * 0.5 + wide[count // 2] * 0.5
    low, high = 0, count - 2 * byzantine
    while high < count and wide[high] - middle < middle - wide[low]:
        low, high = low + 1, high + 1
    total = 0.0
    for value in wide[low:high]:
        total += value
    mean = total / (high - low)
    if dtype not in FLOATS:
        return np.array(round(mean), kind).tobytes(), True
    if dtype == "BF16":
        return np.array(nearest_bf16(mean), np.uint16).tobytes(), True
    return np.array(mean).astype(kind).tobytes(), math.isfinite(mean)


@settings(max_examples=examples(100))
@given(
    cases(),
    st.integers(0, 20),
    st.sampled_from([8, 2048]),
    st.integers(0, 7),
    st.randoms(use_true_random=False),
)
def test_matches_reference_for_any_order_tile_and_alignment(case, wrong, tile, shift, random):
    dtype, arrays = case
    byzantine = min(wrong, (len(arrays) - 1) // 2)
    found = [one_by_one(column, dtype, byzantine) for column in zip(*arrays, strict=True)]
    expected = b"".join(element for element, _ in found)
    overflow = [at for at, (_, finite) in enumerate(found) if not finite]
    faults = {FaultKind.OVERFLOW: overflow[0]} if overflow else {}
    assert around_median(arrays, dtype, byzantine, shift, tile) == (
        expected,
        [None] * len(arrays),
        faults,
    )
    random.shuffle(arrays)
    assert around_median(arrays, dtype, byzantine, shift, tile)[0] == expected
    assert reference_result(arrays, dtype, byzantine) == expected


@pytest.mark.parametrize("count", [1, 2, 3, 20, 48, 49, 256])
@pytest.mark.parametrize("dtype", ["F32", "BF16", "U8"])
def test_many_sources_and_many_tiles(dtype, count):
    random = np.random.default_rng(count)
    raw = random.integers(0, 256, (count, 2003 * DTYPES[dtype]), np.uint8)
    arrays = [valid(row.tobytes(), dtype) for row in raw]
    wrong = (count - 1) // 4
    assert around_median(arrays, dtype, wrong) == (
        reference_result(arrays, dtype, wrong),
        [None] * count,
        {},
    )


@settings(max_examples=examples(60))
@given(tables(), st.sampled_from(FLOATS), st.sampled_from([8, 2048]))
def test_infinities_are_validated_like_the_mean(rows, dtype, tile):
    arrays = [np.array(row).astype(NUMPY[dtype]) for row in rows]
    _, bad, _ = around_median(arrays, dtype, 0, tile=tile)
    assert bad == first_bad(rows)
