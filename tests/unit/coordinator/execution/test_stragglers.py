"""When an invocation counts as a straggler."""

from math import inf

import pytest

from gradsharding._coordinator.execution.stragglers import Pace

SIZE = 1000


def pace_of(*seconds):
    pace = Pace(floor_seconds=15.0)
    for duration in seconds:
        pace.add(duration, SIZE)
    return pace


@pytest.mark.parametrize(
    ("finished", "unfinished", "patience"),
    [(0, 1, inf), (1, 1, inf), (2, 2, inf), (5, 3, inf), (2, 1, 50), (6, 3, 50)],
)
def test_two_thirds_of_the_shards_must_have_finished(finished, unfinished, patience):
    assert pace_of(*[40] * finished).patience(SIZE, unfinished) == patience


def test_short_rounds_wait_for_the_floor():
    assert pace_of(0.1, 0.1, 0.2).patience(SIZE, 1) == 15


def test_larger_task_gets_more_time_and_smaller_one_no_less():
    pace = pace_of(40, 40, 40)
    assert pace.patience(3 * SIZE, 1) == 150
    assert pace.patience(SIZE // 10, 1) == 50


def test_one_slow_shard_does_not_excuse_the_next():
    assert pace_of(*[40] * 7, 400).patience(SIZE, 1) == 50


def test_fast_shards_do_not_set_the_pace():
    assert pace_of(1, 1, 1, 1, 40, 40).patience(SIZE, 1) == 50
