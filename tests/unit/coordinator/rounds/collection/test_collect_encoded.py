"""Collect updates with mixed floating-point dtypes and encoded tensors."""

import io
import json

import numpy as np
import pytest
from support.encoded_updates import (
    BF16,
    DELTAS,
    ENCODING,
    blocks_of,
    encoded_checkpoint,
    encoded_update,
    packed,
)
from support.round_kit import spec
from support.small_updates import accepted, collect, put, reasons, warned

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.rounds.collection.collect import Collector, CollectorLimits
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._coordinator.rounds.reading.headers import Headers
from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader
from gradsharding.formats import safetensors
from gradsharding.formats.metadata import patch
from gradsharding_reducer.task import Span

RANDOM = np.random.default_rng(0)
A, B = RANDOM.standard_normal((3, 100), "f4"), RANDOM.standard_normal(512, "f4")
MODEL = {"a": A, "steps": np.array([7]), "b": B}
PATCH = patch.describe(patch.PatchTarget("base", '"e"', bytes(8) + b"{}"))


def put_all(bucket, *bodies):
    put(bucket, {f"{number}.safetensors": body for number, body in enumerate(bodies)})


def filled(**dtypes):
    return encoded_update({name: np.ones(2, dtype) for name, dtype in dtypes.items()}, metadata={})


def stored_space(bucket, one):
    """Read the bytes that an accepted update's extents cover, in the order of their offsets."""
    update = one.update
    reader = UpdateReader(bucket, update.files or [UpdateObject(update.key, update.etag)])
    return reader.read(one.extents, 0, 1 << 30)


def blocks(values, encoding):
    return packed(*blocks_of(values, encoding), encoding).tobytes()


@pytest.mark.parametrize(
    ("dtypes", "expected"),
    [
        (["f4", "f4", BF16], "F32"),
        (["f8", "f2", "f2"], "F16"),
        (["f2", BF16], "BF16"),
        (["f2", "f2", "f4", BF16], "F32"),
        (["f2", "f4", "f8"], "F64"),
    ],
)
def test_output_has_majority_dtype_or_widest(bucket, dtypes, expected):
    put_all(bucket, *(filled(w=dtype) for dtype in dtypes))
    found = collect(bucket)
    assert (found.rejected, found.layout.tensors[0].dtype) == ((), expected)


def test_each_tensor_has_its_own_dtype_vote(bucket):
    put_all(bucket, filled(a="f2", b="f4"), filled(b="f8", a="f2"), filled(b="f4", a="f8"))
    assert [one[:2] for one in collect(bucket).layout.tensors] == [("b", "F32"), ("a", "F16")]


def test_updates_of_another_layout_do_not_vote_on_dtypes(bucket):
    put_all(bucket, filled(w="f2"), filled(w=BF16), filled(w="f8", more="f8"))
    found = collect(bucket)
    assert found.layout.tensors[0].dtype == "BF16"
    assert reasons(found) == {"2.safetensors": "1 unexpected tensor: 'more'"}


@pytest.mark.parametrize(("usual", "other"), [("f4", "i4"), ("i4", "f4"), ("i8", "i4")])
def test_integer_dtypes_do_not_mix(bucket, usual, other):
    put_all(bucket, filled(w=usual), filled(w=usual), filled(w=other))
    assert "dtype mismatch" in reasons(collect(bucket))["2.safetensors"]


def test_tie_does_not_blame_float_dtypes(bucket):
    put_all(bucket, filled(w="f4", n="i8"), filled(w="f2", n="i4"))
    assert str(collect(bucket).disagreement).endswith("(I32 instead of I64) in 1 of 2 tensors: 'n'")


def test_tensors_of_quantized_model_must_match_exactly(bucket):
    def layer(dtype, encodings=None):
        tensors = {"l.qweight": np.ones(4, "i4"), "l.scales": np.ones(256, dtype), "w": B}
        return encoded_update(tensors, encodings)

    put_all(
        bucket,
        layer("f2"),
        layer("f2", {"w": "int8"}),
        layer("f4"),
        layer("f2", {"l.scales": "int8"}),
    )
    found = reasons(collect(bucket))
    assert list(found) == ["2.safetensors", "3.safetensors"]
    assert "F32 instead of F16" in found["2.safetensors"]
    assert "'l.scales' belongs to a quantized layer" in found["3.safetensors"]


def test_only_updates_in_other_encodings_have_spans(bucket):
    shuffled = dict(reversed(MODEL.items()))
    both = {"a": "int8", "b": "int4"}
    bodies = [encoded_update(MODEL), encoded_update(MODEL, both), encoded_update(shuffled, both)]
    put_all(bucket, *bodies)
    plain, ordered, other = collect(bucket).accepted
    assert plain.spans == ()
    assert ordered.spans == (
        Span("F32", 0, 1200, "int8", 0),
        Span("I64", 1200, 1208, "I64", 520),
        Span("F32", 1208, 3256, "int4", 528),
    )
    assert other.spans is ordered.spans
    assert (len(ordered.extents), len(other.extents)) == (1, 3)
    expected = blocks(A, "int8") + MODEL["steps"].tobytes() + blocks(B, "int4")
    assert stored_space(bucket, ordered) == stored_space(bucket, other) == expected


def test_bf16_encoding_is_verbatim_for_bf16_base(bucket):
    put_all(bucket, encoded_update({"b": B}, {"b": "bf16"}))
    base = TensorLayout.of([("b", "BF16", (512,))])
    (one,) = Collector.of(bucket, spec()).collect(base).accepted
    assert (one.spans, stored_space(bucket, one)) == ((), B.astype(BF16).tobytes())


def test_empty_tensor_of_another_dtype_needs_no_spans(bucket):
    put_all(bucket, *(encoded_update({"e": np.ones(0, one), "b": B}) for one in ("f4", "f2")))
    assert [one.spans for one in collect(bucket).accepted] == [(), ()]


def test_selection_ignores_other_encoded_tensors(bucket):
    both = {"a": "int8", "b": "int4"}
    put_all(bucket, encoded_update(MODEL, both), encoded_update(MODEL, {"a": "int4"}))
    encoded, plain = collect(bucket, updates_tensors={"exclude": ["a"]}).accepted
    assert stored_space(bucket, encoded) == MODEL["steps"].tobytes() + blocks(B, "int4")
    assert plain.spans == ()


def test_each_file_of_checkpoint_describes_its_tensors(bucket):
    groups = [{"a": A, "steps": MODEL["steps"]}, {"b": B}]
    files = encoded_checkpoint(groups, {"a": "int8", "b": "int4"})
    put(bucket, {f"client/{name}": body for name, body in files.items()})
    (one,) = collect(bucket).accepted
    assert [extent.object for extent in one.extents] == [0, 1]
    expected = blocks(A, "int8") + MODEL["steps"].tobytes() + blocks(B, "int4")
    assert stored_space(bucket, one) == expected


def test_npy_files_mix_dtypes(bucket):
    for number, dtype in enumerate(("f4", "f4", "f8")):
        np.save(file := io.BytesIO(), np.ones(3, dtype))
        put(bucket, {f"{number}.npy": file.getvalue()})
    found = collect(bucket, aggregation_weighting="Uniform")
    assert [one.spans for one in found.accepted] == [(), (), (Span("F32", 0, 12, "F64", 0),)]


def test_encodings_of_equal_size_are_distinguished(bucket):
    values = {"w": np.ones(260, "f4")}  # 520 bytes as BF16, and as two int8 blocks
    put_all(bucket, *(encoded_update(values, {"w": one}) for one in ("bf16", "int8", "bf16")))
    assert [one.spans[0].encoding for one in collect(bucket).accepted] == ["BF16", "int8", "BF16"]


def test_cached_header_does_not_hide_another_description(bucket):
    def described(*row):
        text = json.dumps({"version": 1, "tensors": {"b": row}})
        return encoded_update({"b": B}, {"b": "int8"}, DELTAS | {ENCODING: text})

    good, reshaped = described("int8", "F32", [512]), described("int8", "F32", [2, 256])
    as_patch = encoded_update({"b": B}, {"b": "int8"}, DELTAS | PATCH)
    put_all(bucket, good, good, reshaped, described("int4", "F32", [512]), as_patch)
    found = reasons(
        Collector(
            bucket, spec().updates.prefix, "Uniform", limits=CollectorLimits(workers=1)
        ).collect()
    )
    assert list(found) == ["2.safetensors", "3.safetensors", "4.safetensors"]
    assert "[2, 256] instead of [512]" in found["2.safetensors"]
    assert "invalid encoding of tensor 'b'" in found["3.safetensors"]
    assert "patch" in found["4.safetensors"]


def test_long_description_is_parsed_once():
    tensors = {f"{'layer.' * 20}{number}": B[:256] for number in range(600)}
    parsed = []

    def parse(*arguments):
        parsed.append(header_worker.parse_in_subprocess(*arguments))
        return parsed[-1]

    headers, found = Headers(parse), []
    for examples in ("1", "22"):
        marks = DELTAS | {"num_examples": examples}
        body = encoded_update(tensors, dict.fromkeys(tensors, "int4"), marks)
        length = safetensors.header_length(body, len(body), len(body))
        assert len(safetensors.parse(body, len(body)).metadata[ENCODING]) > 1 << 16
        found.append(headers.parse(safetensors, body[:length], len(body)))
        assert found[-1].metadata == marks
    header_worker.end()
    assert len(parsed) == 1
    assert found[1].encodings == dict.fromkeys(tensors, "int4")
    assert found[1].tensors[0][1:] == ("F32", (256,), 0, 132)


@pytest.mark.parametrize("padding", [0, 1 << 17], ids=["short", "long"])
def test_patch_is_not_an_update(bucket, padding):
    put_all(bucket, encoded_update(MODEL, metadata=PATCH | {"notes": " " * padding}))
    assert "patch" in reasons(collect(bucket))["0.safetensors"]
    header_worker.end()


@pytest.mark.parametrize("marks", [{}, {"gradsharding.content": "Weights"}])
def test_only_deltas_may_be_quantized(bucket, marks):
    put_all(bucket, *(encoded_update(MODEL, {"b": one}, marks) for one in ("bf16", "int8")))
    found = collect(bucket)
    assert accepted(found) == ["0.safetensors"]
    assert "int8 tensors" in reasons(found)["1.safetensors"]


@pytest.mark.parametrize(("has_patch", "rejected"), [(False, []), (True, ["1.safetensors"])])
def test_round_with_patch_rejects_unmarked_updates(bucket, has_patch, rejected):
    put_all(bucket, encoded_update(MODEL), encoded_update(MODEL, metadata={}))
    changes = {"output_patch": "Int8", "output_statePrefix": "state/"} if has_patch else {}
    found = collect(
        bucket, updates_content="Deltas", aggregation_base={"key": "m.safetensors"}, **changes
    )
    assert list(reasons(found)) == rejected
    assert all("not marked as Deltas" in reason for reason in reasons(found).values())


@pytest.mark.parametrize(("marks", "named"), [(DELTAS, "encoded update"), (PATCH, "patch")])
def test_encoded_model_is_reported_and_not_compared(bucket, marks, named):
    bucket.put("m.safetensors", encoded_update({"other": B}, {"other": "int8"}, marks))
    put_all(bucket, encoded_update(MODEL, metadata={}))
    found = collect(bucket, updates_model={"key": "m.safetensors"})
    assert accepted(found) == ["0.safetensors"]
    assert named in warned(found)["ModelMismatch"]
