"""Tensor layouts, the extents of updates, and merged metadata."""

import json
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsharding._coordinator.planning.inputs.layout import (
    DROPPED,
    METADATA_BYTES,
    Tensor,
    TensorLayout,
    extents,
    merge_metadata,
)
from gradsharding.errors import UpdateError
from gradsharding.formats import TensorEntry, UpdateHeader
from gradsharding.formats.differences import difference
from gradsharding.formats.metadata.loaders import ORDER
from gradsharding_reducer.task import DTYPES, ContractError, Extent, Run, canonical_json

A = ("a", "F32", (2,))
B = ("b", "F32", (3, 1))
C = ("c", "BF16", (5,))
EMPTY = ("e", "I64", (0, 4))


def header(*kinds, start=100, metadata=None):
    layout = TensorLayout.of(kinds)
    return UpdateHeader(
        start, tuple(TensorEntry(*tensor) for tensor in layout.tensors), metadata or {}
    )


def test_offsets_runs_and_size():
    layout = TensorLayout.of([A, EMPTY, B, C, A])
    assert layout.tensors == (
        Tensor("a", "F32", (2,), 0, 8),
        Tensor("e", "I64", (0, 4), 8, 8),
        Tensor("b", "F32", (3, 1), 8, 20),
        Tensor("c", "BF16", (5,), 20, 30),
        Tensor("a", "F32", (2,), 30, 38),
    )
    assert layout.size == 38
    assert layout.runs == (Run("F32", 0, 20), Run("BF16", 20, 30), Run("F32", 30, 38))


@pytest.mark.parametrize("kinds", [[], [EMPTY], [EMPTY, ("f", "F16", (0,))]])
def test_layout_may_be_empty(kinds):
    layout = TensorLayout.of(kinds)
    assert len(layout.tensors) == len(kinds)
    assert (layout.size, layout.runs) == (0, ())
    assert extents(layout, header(*kinds)) == ()
    with pytest.raises(ValueError, match="outside"):
        layout.tensor_at(0)


def test_tensor_at_every_byte():
    layout = TensorLayout.of([EMPTY, A, ("e2", "F64", (0,)), B, C, ("e3", "F64", (0,))])
    names = [layout.tensor_at(offset).name for offset in range(layout.size)]
    assert names == ["a"] * 8 + ["b"] * 12 + ["c"] * 10
    for offset in (-1, layout.size):
        with pytest.raises(ValueError, match=f"byte {offset} .* 30 bytes"):
            layout.tensor_at(offset)


def test_layout_round_trips_through_json():
    layout = TensorLayout.of([A, EMPTY, ("имя", "BOOL", ())])
    document = json.loads(json.dumps(layout.to_json()))
    assert document == [["a", "F32", [2]], ["e", "I64", [0, 4]], ["имя", "BOOL", []]]
    assert TensorLayout.from_json(document) == layout
    assert TensorLayout.from_json([]) == TensorLayout(())


@pytest.mark.parametrize(
    "document",
    [None, {}, "x", [None], [["a", "F32"]], [["a", "F4", [1]]], [[1, "F32", [1]]], [["a", "F32", 1]], [["a", [], [1]]],
     [["a", "F32", [-1]]], [["a", "F32", [True]]], [["a", "F32", ["1"]]], [["a", "F32", [2**62]]]],
)  # fmt: skip
def test_from_json_rejects_invalid_layout(document):
    with pytest.raises(ContractError, match="invalid layout"):
        TensorLayout.from_json(document)


def test_same_order_gives_one_extent():
    layout = TensorLayout.of([A, EMPTY, B, C])
    assert extents(layout, header(A, EMPTY, B, C, start=77)) == (Extent(0, 30, 0, 77),)
    assert extents(layout, header(EMPTY, A, B, C, start=77)) == (Extent(0, 30, 0, 77),)


def test_different_order_gives_minimal_extents():
    layout = TensorLayout.of([A, B, C])
    assert extents(layout, header(C, A, B)) == (Extent(0, 20, 0, 110), Extent(20, 10, 0, 100))
    assert extents(layout, header(C, B, A)) == (
        Extent(0, 8, 0, 122),
        Extent(8, 12, 0, 110),
        Extent(20, 10, 0, 100),
    )


KINDS = st.lists(
    st.tuples(
        st.text("abя", max_size=3),
        st.sampled_from(sorted(DTYPES)),
        st.lists(st.integers(0, 3), max_size=3).map(tuple),
    ),
    unique_by=lambda kind: kind[0],
    max_size=8,
)


@settings(deadline=None)
@given(KINDS, st.randoms(use_true_random=False), st.integers(8, 500))
def test_extents_map_every_byte(kinds, random, start):
    layout = TensorLayout.of(kinds)
    shuffled = random.sample(kinds, len(kinds))
    update = header(*shuffled, start=start)
    parts = extents(layout, update)
    places = {tensor.name: tensor for tensor in update.tensors}
    expected = [
        start + places[tensor.name].start + byte
        for tensor in layout.tensors
        for byte in range(tensor.end - tensor.start)
    ]
    assert [extent.offset + byte for extent in parts for byte in range(extent.length)] == expected
    assert [extent.start for extent in parts] == [
        sum(e.length for e in parts[:i]) for i in range(len(parts))
    ]
    assert all(extent.object == 0 and extent.length > 0 for extent in parts)
    assert all(a.offset + a.length != b.offset for a, b in pairwise(parts))


@pytest.mark.parametrize(
    "kinds",
    [
        [A],
        [A, B, C],
        [A, ("b", "F32", (3,))],
        [("a", "I32", (2,)), B],
        [C, EMPTY],
        [("a", "F32", (2, 1)), B],
    ],
)
def test_extents_reports_tensor_difference(kinds):
    with pytest.raises(UpdateError) as error:
        extents(TensorLayout.of([A, B]), header(*kinds))
    assert str(error.value) == difference(kinds, [A, B])


def test_reasons_stay_short():
    wide = ("x" * 10_000, "F32", (1,) * 64)
    with pytest.raises(UpdateError) as error:
        extents(TensorLayout.of([(*wide[:2], (2,))]), header(wide))
    assert len(str(error.value)) < 250


def merged(*clients, starting=None):
    return merge_metadata([header(metadata=metadata) for metadata in clients], starting, {"w"})


def test_shared_metadata_is_kept():
    assert merged() == {}
    assert merged(*[{"format": "pt", "b": "1"}] * 2) == {"format": "pt", "b": "1"}
    assert merged({"format": "pt", "b": "1"}, {"format": "pt", "b": "2"}, {"format": "pt"}) == {
        "format": "pt"
    }


@pytest.mark.parametrize(
    ("having", "lacking", "is_kept"),
    [(1, 0, False), (2, 0, True), (1, 1, False), (1, 2, False), (2, 1, True), (2, 2, False)],
)
def test_entry_needs_a_majority(having, lacking, is_kept):
    assert ("a" in merged(*[{"a": "1"}] * having, *[{}] * lacking)) is is_kept


@pytest.mark.parametrize("entry", [{"format": "pt"}, {"ss_network_dim": "4"}, {"tied": "w"}])
def test_entry_that_loaders_need_requires_no_majority(entry):
    assert merged(entry, {}, {}) == entry


def test_entry_of_the_starting_model_requires_no_majority():
    starting = {"license": "MIT", "notes": "public"}
    own = {"license": "MIT", "notes": "private"}
    assert merged(own, {}, {}, starting=starting) == {"license": "MIT"}


def test_majority_does_not_settle_a_conflict():
    assert merged({"a": "1"}, {"a": "1"}, {"a": "2"}) == {}
    assert merged({}, {"format": "pt"}, {"format": "np"}, {"format": "pt"}) == {}


def test_one_client_cannot_displace_shared_metadata():
    crowd = {f"a{i}": "x" * 1000 for i in range(60)}
    others = {"format": "pt", "more": "y" * 3000}
    kept = merged(crowd, {**others, "b": "z" * 60_000}, others)
    assert {"format", "more"} <= kept.keys()
    assert list(kept) == sorted(kept)
    assert len(canonical_json(kept)) <= METADATA_BYTES + 2
    assert "b" not in kept


def test_reserved_metadata_is_dropped():
    metadata = {"gradsharding.plan": "x", "num_examples": "5", "gradsharding": "kept"}
    assert merged(metadata, metadata) == {"gradsharding": "kept"}


def test_metadata_size_is_limited():
    big = {"b": "x" * (METADATA_BYTES - 200), "a": "first", "c": "y" * 300, "d": "last"}
    assert merged(big, big).keys() == {"a", "b", "d", f"{DROPPED}c"}
    escaped = {"a": "\0" * (METADATA_BYTES // 6), "z": ""}  # six bytes each as JSON
    assert merged(escaped, escaped).keys() == {"z", f"{DROPPED}a"}


def test_repeated_values_and_marks_are_limited_too():
    repeated = {f"{i}": "x" * 512 for i in range(10_000)} | {"tensor_names": "[]"}
    marks = {f"{DROPPED}{i}{'k' * 500}": "v" * 500 for i in range(1000)}
    assert len(canonical_json(merged(*[repeated | marks] * 2))) < 18 * METADATA_BYTES


def test_one_site_can_neither_add_nor_change_the_order_of_tensors():
    headers = [header(metadata=metadata) for metadata in ({ORDER: "own"}, {}, {})]
    assert merge_metadata(headers, {}) == {}
    assert merge_metadata(headers, {ORDER: "initial"}) == {ORDER: "initial"}
