"""The majority vote on a round's tensor layout."""

import re

import pytest

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.vote import Disagreement, canonical_layout
from gradsharding.formats import TensorEntry, UpdateHeader
from gradsharding.formats.differences import difference

A = ("a", "F32", (2,))
B = ("b", "F32", (3, 1))
C = ("c", "BF16", (5,))


def header(*kinds):
    layout = TensorLayout.of(kinds)
    return UpdateHeader(100, tuple(TensorEntry(*tensor) for tensor in layout.tensors), {})


def voted(*updates):
    return canonical_layout({f"k{i}": header(*kinds) for i, kinds in enumerate(updates)})


def winner(*updates):
    return [tensor.name for tensor in voted(*updates).tensors]


def test_vote_requires_a_header():
    with pytest.raises(ValueError, match="at least one header"):
        canonical_layout({})


@pytest.mark.parametrize("kinds", [[], [("e", "I64", (0, 4))]])
def test_single_update_wins_even_if_empty(kinds):
    assert len(voted(kinds).tensors) == len(kinds)


def test_majority_wins():
    assert winner([A]) == ["a"]
    assert winner([A], [A, B], [A, B]) == ["a", "b"]
    assert winner([B, C], [B, C], [A], [B, C], [A]) == ["b", "c"]


def test_tensor_order_does_not_split_vote():
    """The most common order of the winning layout is used. The first key breaks ties."""
    assert winner([C], [C], [A, B], [B, A], [A, B]) == ["a", "b"]
    assert winner([A, B], [B, A], [B, A]) == ["b", "a"]
    assert winner([B, A], [A, B]) == ["b", "a"]


@pytest.mark.parametrize(
    ("updates", "sizes"),
    [
        ([[A], [B]], [1, 1]),
        ([[B], [A], [A], [B]], [2, 2]),
        ([[A], [A], [B], [C]], [2, 1, 1]),
        ([[C], [B], [A], [A]], [2, 1, 1]),
        ([[A, B], [B, A], [C], [C]], [2, 2]),
        ([[A], [("a", "F32", (2, 1))]], [1, 1]),
        ([[A], [("a", "I32", (2,))]], [1, 1]),
    ],
)
def test_half_is_not_a_majority(updates, sizes):
    found = voted(*updates)
    assert isinstance(found, Disagreement)
    assert [len(group.keys) for group in found.groups] == sizes
    assert found.total == len(updates)
    assert found.groups[0].difference == ""
    assert all(group.difference for group in found.groups[1:])


def test_one_more_client_ends_a_disagreement():
    assert isinstance(voted([A], [B]), Disagreement)
    assert winner([A], [B], [B]) == ["b"]


def test_disagreement_lists_groups_and_differences():
    wrapped = [("module.a", *A[1:]), ("module.b", *B[1:])]
    found = voted([A, B], wrapped, [B, A], wrapped)
    differs = difference(wrapped, [A, B])
    assert re.search(r"4 updates.* 2 .*majority.* 2 \('k0', 'k2'\).* 2 \('k1', 'k3'\)", str(found))
    assert str(found).endswith(differs)
    first, second = map(found.reason, found.groups)
    assert re.search("majority.*2 of 4", first)
    assert "module." not in first
    assert re.search("majority.*2 of 4.*'k0'", second)
    assert second.endswith(differs)


def test_disagreement_message_is_bounded():
    found = canonical_layout(
        {f"{'k' * 900}{i:03}": header((f"t{i % 50}", "F32", (1,))) for i in range(200)}
    )
    assert len(found.groups) == 50
    assert "47 more" in str(found)
    assert len(str(found)) < 10_000


@pytest.mark.parametrize("order", [1, -1])
def test_vote_ignores_header_order(order):
    updates = {"k0": [A], "k1": [B], "k2": [B], "k3": [A], "k4": [C]}
    found = canonical_layout({key: header(*updates[key]) for key in [*updates][::order]})
    assert [group.keys for group in found.groups] == [("k0", "k3"), ("k1", "k2"), ("k4",)]


@pytest.mark.parametrize(
    "keys", [("Z", "a"), ("a", "é"), ("z", "\uffff"), ("\uffff", "\U0001f600")]
)
def test_keys_are_ordered_by_their_bytes(keys):
    assert sorted(keys, key=str.encode) == list(keys)
    for order in (keys, keys[::-1]):
        headers = {key: header(A, B) if key == keys[0] else header(B, A) for key in order}
        assert canonical_layout(headers).tensors[0].name == "a"


def test_votes_count_clients_not_headers():
    """Headers may share their tensors."""
    shared = header(B)
    headers = {"1": header(A), "2": shared, "3": UpdateHeader(7, shared.tensors, {})}
    assert canonical_layout(headers).tensors[0].name == "b"
