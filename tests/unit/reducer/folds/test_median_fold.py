"""The median matches an exact-arithmetic reference bit for bit, in any source order."""

import math
from fractions import Fraction

import ml_dtypes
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
from gradsharding_reducer import elements
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import FoldMemory, Segment
from gradsharding_reducer.methods.folds import selection
from gradsharding_reducer.methods.folds.median import MedianFold
from gradsharding_reducer.task import DTYPES, BadKind, FaultKind

METHOD = METHODS["FedMedian"]


def median(arrays, dtype, shift=0, tile=None):
    result, findings = fold(METHOD, arrays, [1] * len(arrays), dtype, shift, tile)
    return result, *indices(findings, len(arrays), dtype)


def exact_median(values, dtype):
    """Compute the bytes of one element with Python's sorting and exact fractions."""
    kind = np.dtype(NUMPY[dtype])
    ordered = sorted(
        values, key=lambda x: (float(x), math.copysign(1, float(x))) if dtype in FLOATS else int(x)
    )
    low, high = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    if low.tobytes() == high.tobytes():
        return low.tobytes()
    if dtype not in FLOATS:
        return np.array(round(Fraction(int(low) + int(high), 2)), kind).tobytes()
    exact = (Fraction(float(low)) + Fraction(float(high))) / 2
    if exact == 0:
        return np.array(0.0, kind).tobytes()
    rounded = float(exact)  # Python rounds once, to nearest even
    if dtype == "BF16":
        return np.array(nearest_bf16(rounded), np.uint16).tobytes()
    return np.array(rounded).astype(kind).tobytes()


@settings(max_examples=examples(120))
@given(
    cases(),
    st.sampled_from([8, 16, 32 * 1024]),
    st.integers(0, 7),
    st.randoms(use_true_random=False),
)
def test_matches_reference_for_any_order_tile_and_alignment(case, tile, shift, random):
    dtype, arrays = case
    expected = b"".join(exact_median(column, dtype) for column in zip(*arrays, strict=True))
    assert median(arrays, dtype, shift, tile) == (expected, [None] * len(arrays), {})
    random.shuffle(arrays)
    assert median(arrays, dtype, shift, tile)[0] == expected
    assert (
        reference.median(dtype, [array.tobytes() for array in arrays], [1] * len(arrays))
        == expected
    )


@pytest.mark.parametrize("count", [1, 2, 3, 20, 47, 48, 49, 50, 333])
@pytest.mark.parametrize("dtype", ["F32", "BF16", "U8", "I64"])
def test_many_sources_and_many_tiles(dtype, count):
    """Cover both sorting algorithms near their crossover, and the short tiles of many sources."""
    random = np.random.default_rng(count)
    raw = random.integers(0, 256, (count, 3001 * DTYPES[dtype]), np.uint8)
    arrays = [valid(row.tobytes(), dtype) for row in raw]
    result, bad, faults = median(arrays, dtype)
    assert (bad, faults) == ([None] * count, {})
    assert result == reference.median(dtype, [array.tobytes() for array in arrays], [1] * count)


@settings(max_examples=examples(100))
@given(tables(), st.sampled_from(FLOATS), st.sampled_from([8, 32 * 1024]))
def test_infinities_are_validated_like_the_mean(rows, dtype, tile):
    arrays = [np.array(row).astype(NUMPY[dtype]) for row in rows]
    result, bad, faults = median(arrays, dtype, tile=tile)
    assert (bad, faults) == (first_bad(rows), {})
    if bad == [None] * len(rows):
        assert result == reference.median(
            dtype, [array.tobytes() for array in arrays], [1] * len(rows)
        )


def test_middle_values_near_float64_max_do_not_overflow():
    big = float(np.finfo(np.float64).max)
    arrays = [np.array([big, 1.7e308, -big]), np.array([big, 1.6e308, -big])]
    result, bad, faults = median(arrays, "F64")
    assert (bad, faults) == ([None, None], {})
    between = float((Fraction(1.7e308) + Fraction(1.6e308)) / 2)
    assert np.frombuffer(result).tolist() == [big, between, -big]


@pytest.mark.parametrize(("dtype", "value", "kind"), [
    ("F32", np.nan, BadKind.NON_FINITE), ("I64", 2**53 + 1, BadKind.OUT_OF_RANGE),
    ("U64", 2**53 + 1, BadKind.OUT_OF_RANGE), ("BOOL", 2, BadKind.NOT_BOOL),
])  # fmt: skip
def test_the_first_bad_value_of_each_source_is_found(dtype, value, kind):
    good = np.ones(40, NUMPY[dtype])
    bad = good.copy()
    bad[[21, 9]] = np.array([value]).astype(NUMPY[dtype])
    _, findings = fold(METHOD, [good, bad, good, bad], [1] * 4, dtype, tile=8)
    assert {
        source: (found.offset, found.kind) for source, found in findings.bad.items()
    } == dict.fromkeys((1, 3), (9 * DTYPES[dtype], kind))


def test_booleans_must_agree():
    a, b = (
        np.resize(np.array([0, 1, 1], np.uint8), 30),
        np.resize(np.array([0, 1, 1], np.uint8), 30),
    )
    assert median([a, a, a], "BOOL") == (a.tobytes(), [None] * 3, {})
    b[20] ^= 1
    b[11] ^= 1
    assert median([a, a, b], "BOOL", tile=8)[1:] == ([None] * 3, {FaultKind.BOOL_DISAGREES: 11})


def test_a_block_of_several_dtypes_at_odd_offsets():
    random = np.random.default_rng(3)
    pieces = [("U8", 3), ("F32", 7), ("BF16", 5), ("F64", 2)]
    segments, offset, element = [], 0, 0
    for dtype, count in pieces:
        segments.append(Segment(dtype, offset, element, count))
        offset, element = offset + count * DTYPES[dtype], element + count
    updates = [[valid(random.bytes(n * DTYPES[d]), d) for d, n in pieces] for _ in range(6)]
    needs = METHOD.memory(6)
    findings = Findings()
    folding = MedianFold(
        6, FoldMemory(np.empty(0, np.uint8), np.empty(needs.scratch, np.uint8)), findings
    )
    folding.begin(1000, segments)
    for i, update in enumerate(updates):
        folding.add(i, np.frombuffer(b"".join(piece.tobytes() for piece in update), np.uint8))
    out = np.zeros(offset, np.uint8)
    folding.finish(out)
    expected = [
        reference.median(dtype, [update[i].tobytes() for update in updates], [1] * 6)
        for i, (dtype, _) in enumerate(pieces)
    ]
    assert not findings
    assert out.tobytes() == b"".join(expected)


@pytest.mark.parametrize("count", range(1, 70))
def test_network_selects_middle_ranks(count):
    """Use random zeros and ones (the zero-one principle), and few values with many ties."""
    random = np.random.default_rng(count)
    for distinct in (2, 5):
        rows = list(random.integers(0, distinct, (count, 2000)).astype(np.int16))
        ordered = np.sort(np.array(rows), axis=0)
        found = selection._by_network(
            rows, selection.middle(count), list(np.empty((count + 1, 2000), np.int16))
        )
        for place, row in zip(selection.middle(count), found, strict=True):
            assert (row == ordered[place]).all()


def test_bf16_keys_preserve_order():
    bits = np.arange(2**16, dtype=np.uint16)
    with np.errstate(invalid="ignore"):  # of NaN
        values = bits.view(ml_dtypes.bfloat16).astype(np.float64)
    bits, values = bits[~np.isnan(values)], values[~np.isnan(values)]
    keys = np.empty(len(bits), np.int16)
    selection.encode(elements.of("BF16"), bits, keys)
    order = np.argsort(keys)
    assert (np.diff(values[order]) >= 0).all()
    assert np.signbit(values[order][values[order] == 0]).tolist() == [True, False]


def test_infinity_does_not_affect_other_elements():
    """Halving the smallest subnormal first would round it to zero."""
    arrays = [np.array([-np.inf, 5e-324])] * 2
    result, *_ = median(arrays, "F64")
    assert result == arrays[0].tobytes()
