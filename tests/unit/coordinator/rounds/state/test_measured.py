"""Measured totals are exact, and are stored once instead of per part."""

import math
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradsharding._coordinator.rounds.state.measured import Measured
from gradsharding._coordinator.rounds.state.progress import COUNTED
from gradsharding_reducer.findings import BadKind, BadValue
from gradsharding_reducer.methods.measurements import MEASUREMENTS
from gradsharding_reducer.task import Outcome, PartResult, ReduceResult

THREE = SimpleNamespace(
    measuring=MEASUREMENTS["Distances"],
    sources=range(3),
    parts=range(5),
    layout=SimpleNamespace(size=99),
)
SQUARES = st.floats(min_value=0.0, max_value=1e100)


def record(*parts, plan="digest"):
    rows = tuple(
        PartResult(0, number, 0, None, None, sums) for number, sums in enumerate(parts, start=1)
    )
    return ReduceResult("round", 1, 0, plan, Outcome.DONE, rows)


@given(st.lists(st.tuples(*[st.lists(SQUARES, min_size=1, max_size=3).map(tuple)] * 3), max_size=5))
def test_total_equals_fsum(parts):
    measured = Measured(THREE, "digest")
    measured.keep(record(*parts))
    wanted = [math.fsum(value for part in parts for value in part[pair]) for pair in range(3)]
    assert list(measured.total()) == wanted


@pytest.mark.parametrize("tiny", [5e-324, 2.0**-1022, 1.5])
def test_smallest_floats_count(tiny):
    measured = Measured(THREE, "digest")
    measured.keep(record(((tiny,), (2.0**480, tiny), (0.0,))))
    assert measured.total() == (tiny, 2.0**480, 0.0)


def test_duplicate_part_counts_once():
    measured = Measured(THREE, "digest")
    one = ((1.0,), (2.0,), (3.0,))
    for _ in range(2):
        (part,) = measured.keep(record(one)).parts
        assert part.sums is COUNTED
    assert measured.total() == (1.0, 2.0, 3.0)


@pytest.mark.parametrize("sums", [((1.0,),), ((),), ((-1.0,),) * 3, COUNTED + COUNTED])
def test_invalid_sums_are_discarded(sums):
    measured = Measured(THREE, "digest")
    (part,) = measured.keep(record(sums)).parts
    assert part.sums is None
    assert measured.total() == (0.0, 0.0, 0.0)


def test_invalid_records_do_not_shadow_valid_ones():
    measured = Measured(THREE, "digest")
    forged = record(((0.0,), (0.0,), (0.0,)))
    beyond = BadValue(0, 10**9, BadKind.NON_FINITE)
    measured.keep(replace(forged, bad=(beyond,)))
    measured.keep(replace(forged, parts=(replace(forged.parts[0], number=6),)))
    measured.keep(replace(forged, parts=(replace(forged.parts[0], output=1),)))
    measured.keep(record(((1.0,), (2.0,), (3.0,))))
    assert measured.total() == (1.0, 2.0, 3.0)


def test_response_memory_matches_planner_estimate():
    """With many pairs, an invocation has time for about three parts."""
    clients = 100
    distances = MEASUREMENTS["Distances"]
    tracemalloc.start()
    try:
        sums = [
            tuple((1.5 + pair, 1e-17 * pair) for pair in range(distances.quantities(clients)))
            for _ in range(3)
        ]
        record(*sums).to_json()
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 0.5 < peak / distances.answer_bytes(clients) < 1.3


def test_records_of_another_plan_do_not_count():
    measured = Measured(THREE, "digest")
    measured.keep(record(((1.0,), (2.0,), (3.0,)), plan="another"))
    assert measured.total() == (0.0, 0.0, 0.0)
