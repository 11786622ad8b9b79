"""Selection of tensors by glob patterns."""

from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradsharding._coordinator.planning.inputs.layout import Selection
from gradsharding.errors import UpdateError
from gradsharding.formats import TensorEntry
from gradsharding.formats.selection import check_selected

LETTERS = st.text("aB.*?[]!-|()\n", max_size=6)
NAMES = st.text("aBb.-|()\n", max_size=6)
PATTERNS = st.lists(LETTERS.filter(bool), max_size=3)


def entries(*names):
    return tuple(TensorEntry(name, "F32", (1,), 4 * i, 4 * i + 4) for i, name in enumerate(names))


def taken(include, exclude, *names):
    return [tensor.name for tensor in Selection(include, exclude).of(entries(*names))]


@given(PATTERNS, PATTERNS, st.lists(NAMES, unique=True, max_size=8))
def test_selection_matches_fnmatch(include, exclude, names):
    assert taken(include, exclude, *names) == [
        name
        for name in names
        if (not include or any(fnmatchcase(name, pattern) for pattern in include))
        and not any(fnmatchcase(name, pattern) for pattern in exclude)
    ]


def test_selection_preserves_order_and_offsets():
    tensors = entries("c", "a", "b")
    assert Selection(["[bc]"]).of(tensors) == (tensors[0], tensors[2])
    assert Selection().of(tensors) == tensors


def test_case_matters_and_a_star_matches_dots():
    names = ("Layer.0.weight", "layer.0.weight", "layer.0.bias")
    assert taken(["layer.*"], [], *names) == ["layer.0.weight", "layer.0.bias"]
    assert taken(["layer.*"], ["*.bias"], *names) == ["layer.0.weight"]


def test_pathological_pattern_terminates():
    """Tensor names are untrusted, so matching must not backtrack exponentially."""
    assert taken(["*a" * 100], [], "a" * 99 + "b" * 100_000) == []


def test_rejects_selection_without_data():
    with pytest.raises(UpdateError, match=r"spec\.updates\.tensors.*no tensor"):
        check_selected(())
    with pytest.raises(UpdateError, match=r"spec\.updates\.tensors.*empty"):
        check_selected((TensorEntry("a", "F32", (0,), 8, 8),))
    check_selected((TensorEntry("a", "F32", (0,), 8, 8), *entries("b")))
