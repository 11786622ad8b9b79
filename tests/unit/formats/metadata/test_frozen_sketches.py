"""Sketches of frozen weights, as a round reads and compares them."""

import pytest
from support.memory_store import MemoryStore
from support.small_updates import collect, put, reasons, weights

from gradsharding._coordinator.rounds.checks.frozen_weights import (
    frozen_warnings,
    reject_other_frozen,
)
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._coordinator.rounds.reading.collected import Update
from gradsharding.formats import UpdateHeader, safetensors
from gradsharding.formats.metadata.frozen import FROZEN, Sketch, frozen_mark, marked_frozen


def mark(value, name="dense.weight", is_quantized=False):
    return frozen_mark({name: Sketch((value,) * 32, is_quantized)})[FROZEN]


def updates_with(marks):
    header = UpdateHeader(0, (), {})
    return [
        Update(f"site-{number}", "", None, "", 0, 1, header, frozen=marked_frozen({FROZEN: text}))
        for number, text in enumerate(marks)
    ]


def warnings_for(*marks):
    return list(frozen_warnings(updates_with(marks), str))


def base(*values):
    sketches = {f"{number}.weight": Sketch((x,) * 32, False) for number, x in enumerate(values)}
    return frozen_mark(sketches)[FROZEN]


USUAL = base(1, 1, 1)
OTHER = base(2, 2, 1)


@pytest.mark.parametrize(
    ("marks", "initial", "rejected", "is_warned"),
    [
        ([USUAL, base(1.004, 1, 1), OTHER], "", [2], False),
        ([USUAL, OTHER, OTHER], USUAL, [1, 2], False),
        ([USUAL, OTHER, "", "["], "", [], True),
        ([USUAL, USUAL, base(1, 1, 2)], USUAL, [], True),
    ],
    ids=["minority", "initial adapter", "tie", "one layer"],
)
def test_only_another_base_model_is_rejected(marks, initial, rejected, is_warned):
    model = UpdateHeader(0, (), {FROZEN: initial})
    found = reject_other_frozen(updates_with(marks), model)
    assert [rejection.key for rejection in found] == [f"site-{number}" for number in rejected]
    kept = [mark for number, mark in enumerate(marks) if number not in rejected]
    assert bool(warnings_for(*kept)) == is_warned


def test_round_rejects_the_minority():
    marks = {"a": USUAL, "b": OTHER, "c": USUAL}
    files = {f"{site}.safetensors": weights(1, None, {FROZEN: marks[site]}) for site in marks}
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        put(bucket, files)
        assert list(reasons(collect(bucket))) == ["b.safetensors"]


def test_the_minority_is_named_whatever_wraps_its_layers():
    odd = mark(1.1, "base_model.model.dense.base_layer.weight")
    (warning,) = warnings_for(mark(1), mark(1), odd)
    assert warning.code == "FrozenWeightsDiffer"
    assert warning.message.startswith("'site-2'")


def test_rounding_quantization_and_other_tensors_are_no_difference():
    assert not warnings_for(mark(1), mark(1.004), mark(1.2, is_quantized=True), mark(9, "other"))


@pytest.mark.parametrize(
    "text",
    ["", "[]", "[" * 9000, '{"a":1}', '{"a":["AA==",0]}', '{"a":["é",0]}', mark(9) + " " * 20_000],
    ids=lambda text: text[:16],
)
def test_a_missing_or_malformed_mark_neither_causes_nor_hides_a_warning(text):
    assert not warnings_for(text, text, mark(1))
    assert warnings_for(text, text, mark(1), mark(2))


def test_a_long_header_keeps_its_sketches():
    tensors = [(f"tensor-{number}", "U8", (1,)) for number in range(2000)]
    header = safetensors.write_packed(tensors, {FROZEN: mark(1)})
    assert len(header) > header_worker.IN_PLACE_BYTES
    parsed = header_worker.parse_in_subprocess(safetensors, header, len(header) + len(tensors))
    assert parsed.metadata[FROZEN] == mark(1)
