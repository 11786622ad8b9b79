"""Pairwise distances are exact sums that do not depend on the partitioning."""

import math
from fractions import Fraction
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.reducer.infinities import first_bad, tables
from support.reducer.mean_folds import FLOATS, valid
from support.reducer.reference import NUMPY
from support.sweeps import examples

from gradsharding._tools.verification import reference
from gradsharding_reducer.findings import BadKind, Findings
from gradsharding_reducer.methods.base import FoldMemory
from gradsharding_reducer.methods.folds.exact import ExactSum
from gradsharding_reducer.methods.measurements import MEASUREMENTS
from gradsharding_reducer.reading.blocks import blocks
from gradsharding_reducer.task import DTYPES, Run
from gradsharding_reducer.tiles import MEASURED_ELEMENTS

DISTANCES = MEASUREMENTS["Distances"]


def measure(bodies, runs, parts, range_bytes):
    """Measure whole-model bodies, and return each part's sums and the findings."""
    needs, findings = DISTANCES.memory(len(bodies)), Findings()
    memory = FoldMemory(np.empty(0, np.uint8), np.full(needs.scratch, 255, np.uint8))
    folding = DISTANCES.fold([1] * len(bodies), {}, memory, findings)
    found = []
    for start, end in parts:
        for block in blocks(runs, start, end, range_bytes, range_bytes, MEASURED_ELEMENTS):
            folding.begin(block.start, block.segments)
            for i, body in enumerate(bodies):
                folding.add(i, np.frombuffer(body[block.start : block.end], np.uint8))
            folding.finish(np.empty(0, np.uint8))
        found.append(folding.take())
    return found, findings


def totals(found):
    return [math.fsum(float(x) for part in row for x in part) for row in zip(*found, strict=True)]


@settings(max_examples=100)
@given(st.lists(st.floats(-(2.0**300), 2.0**300, allow_subnormal=True), max_size=40))
def test_sum_is_exact_in_any_order(terms):
    one, other = ExactSum(), ExactSum()
    one.add(terms)
    other.add(reversed(terms))
    wanted = sum(map(Fraction, terms))
    assert sum(map(Fraction, one.partials)) == wanted == sum(map(Fraction, other.partials))
    assert math.fsum(one.partials) == math.fsum(other.partials) == math.fsum(terms)


LAYOUTS = [
    [("F32", 5)],
    [("F32", 4096), ("I64", 3), ("F32", 10_001)],
    [("BF16", 9000), ("F64", 5000), ("BOOL", 7), ("F16", 4097)],
]


@pytest.mark.parametrize("tensors", LAYOUTS)
@pytest.mark.parametrize("count", [2, 3, 7])
def test_distances_match_reference_for_any_partition(tensors, count):
    random = np.random.default_rng(count)
    runs, bodies, at = [], [b""] * count, 0
    for dtype, elements in tensors:
        raw = random.standard_normal((count, elements)) * 10
        kind = np.dtype(NUMPY[dtype])
        for i in range(count):
            row = np.resize([0, 1], elements) if dtype == "BOOL" else raw[i]
            bodies[i] += row.astype(kind).tobytes()
        runs.append(Run(dtype, at, at + elements * DTYPES[dtype]))
        at = runs[-1].end
    borders = {0, at}
    for run in runs:
        tile = MEASURED_ELEMENTS * DTYPES[run.dtype]
        borders |= set(range(run.start, run.end, tile))
    every = sorted(borders)
    pieces = list(pairwise(every))
    whole, findings = measure(bodies, runs, [(0, at)], 1 << 20)
    assert not findings
    for parts, range_bytes in ((pieces, 1 << 20), ([(0, at)], 32_768), (pieces, 40_000)):
        assert totals(measure(bodies, runs, parts, range_bytes)[0]) == totals(whole)
    expected = [[] for _ in totals(whole)]
    for run in runs:
        rows = reference.squared_distances(
            run.dtype, [body[run.start : run.end] for body in bodies]
        )
        for sums, more in zip(expected, rows, strict=True):
            sums.extend(more)
    assert totals(whole) == [math.fsum(sums) for sums in expected]


@settings(max_examples=examples(60))
@given(tables(), st.sampled_from(FLOATS))
def test_infinities_are_validated_like_the_mean(rows, dtype):
    arrays = [np.array(row).astype(NUMPY[dtype]) for row in rows]
    run = Run(dtype, 0, arrays[0].nbytes)
    found, findings = measure([array.tobytes() for array in arrays], [run], [(0, run.end)], 1 << 20)
    bad = [
        findings.bad[i].offset // DTYPES[dtype] if i in findings.bad else None
        for i in range(len(arrays))
    ]
    assert bad == first_bad(rows)
    assert all(math.isfinite(total) for total in totals(found))


@settings(max_examples=60)
@given(st.sampled_from(sorted(set(DTYPES) - {"BOOL", "F64"})), st.data())
def test_arbitrary_values_match_reference(dtype, data):
    size = 30 * DTYPES[dtype]
    arrays = [valid(data.draw(st.binary(min_size=size, max_size=size)), dtype) for _ in range(3)]
    run = Run(dtype, 0, size)
    found, _ = measure([array.tobytes() for array in arrays], [run], [(0, size)], 1 << 20)
    rows = reference.squared_distances(dtype, [array.tobytes() for array in arrays])
    assert totals(found) == [math.fsum(row) for row in rows]


def test_float_too_large_to_square_is_bad():
    values = np.zeros((3, 5000))
    values[1, 4999], values[2, 7] = -(2.0**481), 2.0**480
    run = Run("F64", 0, 40_000)
    found, findings = measure([row.tobytes() for row in values], [run], [(0, 40_000)], 1 << 20)
    assert {i: (bad.offset, bad.kind) for i, bad in findings.bad.items()} == {
        1: (4999 * 8, BadKind.TOO_LARGE)
    }
    assert all(math.isfinite(total) for total in totals(found))
