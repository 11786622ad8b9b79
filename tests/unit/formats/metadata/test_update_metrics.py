"""Validation and encoding of a client's metrics."""

import numpy as np
import pytest

from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.metadata.metrics import METRICS, encoded, marked_metrics, validated


def test_encoding_is_canonical():
    metrics = {"loss": np.float32(0.25), "eval/top@1": np.array([1]), "n": 3}
    assert encoded(metrics) == '{"eval/top@1":1.0,"loss":0.25,"n":3.0}'


def test_list_gives_a_metric_per_value_and_displaces_no_other():
    assert (
        encoded({"dice": np.array([0.5, 1]), "one": [2]})
        == '{"dice/0":0.5,"dice/1":1.0,"one/0":2.0}'
    )
    valid, _ = validated({"dice": [0.5] * 20, "dice/0": 1, "loss": 2})
    assert (len(valid), valid["dice/0"], valid["loss"]) == (16, 1, 2)


def test_evaluation_keeps_two_scores_for_many_organs_and_infinity():
    scores, warnings = validated({"dice": [0.5] * 13, "hd95": [np.inf] * 13}, "evaluation")
    assert (len(scores), scores["hd95/12"], warnings) == (26, np.inf, [])


@pytest.mark.parametrize(
    "value", [np.nan, np.inf, 10**400, "0.3", None, True, 1j, [], np.ones((2, 2))], ids=range(9)
)
def test_invalid_value_is_dropped(value):
    with pytest.warns(ModelWarning, match="'bad'") as caught:
        assert encoded({"bad": value, "loss": 1}) == '{"loss":1.0}'
    assert [one.message.code for one in caught] == [WarningCode.METRICS_LEFT_OUT]


@pytest.mark.parametrize(
    "name", ["", "a" * 65, "a  b", "a ", "a\x1b", "loss\n", "[red]", "-a", "é" * 11, 7]
)
def test_invalid_name_is_dropped(name):
    valid, found = validated({name: 1, "loss": 2})
    assert (valid, len(found)) == ({"loss": 2.0}, 1)


def test_largest_metrics_fit_in_object_metadata():
    valid, (warning,) = validated({f"{i:064}": -1.2345678901234567e-300 for i in range(17)})
    assert list(valid) == [f"{i:064}" for i in range(16)]
    assert f"{16:064}" in warning.message
    assert len(encoded(valid)) < 1600
    assert marked_metrics({METRICS: encoded(valid)}) == valid


@pytest.mark.parametrize(
    "text",
    ["", "{", "[1]", "null", "[" * 4000, '{"a":NaN}', '{"a":1e999}', '{"a":1}' + " " * 5000],
    ids=range(8),
)
def test_malformed_mark_is_ignored(text):
    assert marked_metrics({METRICS: text}) == {}
