"""The mark of a module's buffers, and the names that count as statistics without one."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradsharding.formats import tensor_roles
from gradsharding.formats.metadata.buffers import (
    BUFFERS,
    buffers_mark,
    exact_patterns,
    mark_in,
    marked_buffers,
)
from gradsharding.formats.tensor_roles import statistics


def test_names_of_statistics_are_frozen():
    """Another name would change the roles in a running series, and only at upgraded sites."""
    assert sorted(tensor_roles._STATISTICS) == [
        "moving_mean",
        "moving_stddev",
        "moving_variance",
        "running_mean",
        "running_std",
        "running_var",
    ]
    flax = {"batch_stats/bn/x", "bn.mean", "bn.var", "a.mean.value", "a.var.raw_value"}
    others = {"n._mean", "n._var", "n.std", "n.variance", "n.weight_mask", "n.ema", "prior.mean"}
    assert statistics(flax | others) == flax


@given(st.dictionaries(st.text("ab01./[]*?-!", min_size=1, max_size=6), st.booleans()))
def test_patterns_select_exactly_the_wanted_names(names):
    wanted = {name for name in names if names[name]}
    assert statistics(names, exact_patterns(wanted, names)) == wanted


def test_deep_model_needs_few_patterns():
    masks = {f"layers.{index}.weight_mask" for index in range(500)}
    copies = {f"ema.{index}.weight" for index in range(500)}
    weights = {f"layers.{index}.weight" for index in range(500)}
    mark = buffers_mark(masks | copies, masks | copies | weights)
    assert json.loads(mark[BUFFERS]) == ["*.weight_mask", "ema.*"]


def test_buffers_that_no_setting_could_hold_get_no_mark():
    names = {"x" * length for length in range(1, 102)}
    assert buffers_mark(names, names) == {}


@pytest.mark.parametrize(
    "mark",
    ["", "[", '"a"', '{"a": 1}', "[1]", '[""]', "[" * 9000, '["a"]' + " " * 20_000],
    ids=lambda mark: mark[:8],
)
def test_malformed_mark_counts_as_none(mark):
    assert marked_buffers(mark_in({BUFFERS: mark}), ["a"]) is None
