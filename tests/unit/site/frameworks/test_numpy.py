"""Save and load trees of numpy arrays."""

import json
from collections import OrderedDict, deque
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace
from typing import NamedTuple
from unittest.mock import ANY

import ml_dtypes
import numpy as np
import pytest

from gradsharding._site.model_files.left_out import collected_warnings
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.mapped import load
from gradsharding._site.transport.sources.npz import convert_npz
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.numpy import load_aggregate, save_update


class Dense(NamedTuple):
    kernel: np.ndarray
    bias: np.ndarray


def a_tree():
    base = np.arange(24).reshape(4, 6)
    return OrderedDict(
        {
            "embedding": base.astype(ml_dtypes.bfloat16),
            "dense": [Dense(base.astype(np.float32).T, np.ones(4, ">f8")), (base[::2, 1::2],)],
            "scalars": {"own": np.asarray(2.5), "numpy": np.float16(0.5), "step": 3, "on": True},
            "empty": np.ones((0, 3)),
            "text": "not a tensor",
            "nothing": None,
        }
    )


def zeros(tree):
    """Build a zeroed tree of the same structure."""
    return OrderedDict(
        tree,
        embedding=np.zeros_like(tree["embedding"]),
        dense=[Dense(np.zeros((6, 4), np.float32), np.zeros(4, ">f8")), (np.zeros((2, 3), int),)],
        scalars={"own": np.asarray(0.0), "numpy": np.float16(0), "step": 0, "on": False},
    )


@pytest.mark.parametrize("chunk_bytes", [1, 40, 1 << 20])
def test_tree_round_trip(tmp_path, chunk_bytes):
    tree = a_tree()
    file = save_update(tree, tmp_path / "u.safetensors", num_examples=7, chunk_bytes=chunk_bytes)
    assert set(load(file)) == {
        *("embedding", "dense.0.kernel", "dense.0.bias", "dense.1.0", "empty"),
        *("scalars.own", "scalars.numpy", "scalars.step", "scalars.on"),
    }
    before = zeros(tree)
    got = load_aggregate(before, file)
    assert repr(got) == repr(tree), "the types of all containers and leaves, and the values"
    assert repr(before) == repr(zeros(tree)), "the argument was modified"
    got["embedding"] += 1  # must not write to the file
    np.testing.assert_array_equal(load(file)["embedding"], tree["embedding"])


def test_patterns(tmp_path):
    tree = {"a": {"w": np.ones(2), "b": np.ones(1)}, "c": np.ones(3)}
    file = save_update(
        tree, tmp_path / "u.safetensors", num_examples=1, include=["a.*"], exclude=["*.b"]
    )
    assert set(load(file)) == {"a.w"}
    with pytest.raises(UpdateError, match=r"missing.*'a.b', 'c'"):
        load_aggregate(tree, file)
    other = {"a": {"w": np.zeros(2), "b": np.zeros(1)}, "c": np.zeros(3)}
    with pytest.warns(ModelWarning, match=r"1 of .* 3 .*'a.b', 'c'") as caught:
        got = load_aggregate(other, file, strict=False)
    assert (caught[0].message.code, caught[0].filename) == ("PartialLoad", __file__)
    assert got["a"]["w"].all()
    assert got["c"] is other["c"]


def test_string_is_a_single_pattern(tmp_path):
    tree = {"a": {"w": np.ones(2), "b": np.ones(1)}, "c": np.ones(3)}
    for patterns, names in (
        ({"exclude": "a.w"}, {"a.b", "c"}),
        ({"include": "a.*"}, {"a.w", "a.b"}),
        ({"exclude": "*.b"}, {"a.w", "c"}),
    ):
        file = save_update(tree, tmp_path / "u.safetensors", num_examples=1, **patterns)
        assert set(load(file)) == names


def test_deltas(tmp_path):
    before = {"w": np.arange(35, dtype=np.float32).reshape(7, 5), "rate": 0.5, "steps": 4}
    after = {"w": before["w"] * 3 + 0.25, "rate": 0.75, "steps": 9}
    base = save_update(before, tmp_path / "base.safetensors", num_examples=1)
    delta = save_update(
        after, tmp_path / "d.safetensors", num_examples=1, as_delta=base, chunk_bytes=20
    )
    found = load(delta)
    assert set(found) == {"w", "rate", "steps"}
    np.testing.assert_array_equal(found["w"], after["w"] - before["w"])
    got = load_aggregate(before, delta, as_delta=True)
    np.testing.assert_array_equal(got["w"], after["w"])
    assert (got["rate"], got["steps"]) == (0.75, 9)
    with pytest.raises(UpdateError, match=r"'w'.*\[3\]"):
        save_update({"w": np.ones(3)}, delta, num_examples=1, as_delta=base)


@pytest.mark.parametrize(
    ("tree", "pattern"),
    [
        ({"w": np.ones(2, ml_dtypes.int4)}, "int4.*'w'"),
        ({"w": np.ones(2, complex)}, "complex128.*'w'"),
        ({"a.b": 1, "a": {"b": 2}}, r"duplicate.*'a\.b'"),
        ({"w": np.ones(0)}, "no tensors"),
    ],
)
def test_invalid_update_leaves_file_untouched(tmp_path, tree, pattern):
    file = save_update(np.ones(3), tmp_path / "u.safetensors", num_examples=1)
    with pytest.raises(UpdateError, match=pattern):
        save_update(tree, file, num_examples=1)
    with pytest.raises(UpdateError, match="num_examples is -1"):
        save_update(np.ones(2), file, num_examples=-1)
    with pytest.raises(UpdateError, match=r"num_examples.*812\.5"):
        save_update(np.ones(2), file, num_examples=812.5)
    with pytest.raises(ValueError, match=r"'w'.*mask"):
        save_update({"w": np.ma.masked_equal([1, 2], 2)}, file, num_examples=1)
    assert list(load(file)) == ["array"]
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
def test_delta_keeps_masks_and_quantized_arrays(tmp_path, dtype):
    tree = {
        "mask": np.array([0, -np.inf, np.inf], dtype),
        "limit": np.array(np.inf, dtype),
        "layer": {"qweight": np.full((2, 2), 0x77, np.int32), "scales": np.full((1, 2), 0.5)},
    }
    base = save_update(tree, tmp_path / "base.safetensors", num_examples=1)
    delta = save_update(tree, tmp_path / "d.safetensors", num_examples=1, as_delta=base)
    assert not load(delta)["mask"].any()
    assert load(delta)["layer.scales"].tolist() == [[0.5, 0.5]]
    assert repr(load_aggregate(tree, delta, as_delta=True)) == repr(tree)


def test_content_mark_decides_how_a_file_loads(tmp_path):
    tree, path = {"w": np.ones(1), "steps": 3}, tmp_path / "u.safetensors"
    marks = locate(save_update(tree, path, num_examples=None)).metadata
    assert marks == {"format": "pt", "gradsharding.order": ANY}
    assert load_aggregate(tree, path, as_delta=True) == {"w": 2, "steps": 6}
    save_update(tree, path, num_examples=1, content="Deltas")
    assert load_aggregate(tree, path, as_delta=True) == {"w": 2, "steps": 3}
    with pytest.raises(UpdateError, match="Deltas"):
        load_aggregate(tree, path)
    save_update(tree, path, num_examples=1, content="Weights")
    with pytest.raises(UpdateError, match="Weights"):
        load_aggregate(tree, path, as_delta=True)


@dataclass(slots=True)
class Slots:
    kernel: np.ndarray


@pytest.mark.parametrize(
    "leaf",
    [
        MappingProxyType({"kernel": np.ones(2)}),
        SimpleNamespace(layers=[np.ones(2)]),
        Slots(np.ones(2)),
    ],
)
def test_arrays_inside_an_object_are_refused(tmp_path, leaf):
    path = tmp_path / "u.safetensors"
    tree = {"w": np.ones(2), "head": leaf}
    with pytest.raises(UpdateError, match="'head'"):
        save_update(tree, path, num_examples=1)
    assert not path.exists()
    assert list(load(save_update(tree, path, num_examples=1, exclude=["head"]))) == ["w"]
    tree["head"] = {"kernel": np.ones(2)}
    assert list(load(save_update(tree, path, num_examples=1))) == ["head.kernel", "w"]


def test_object_that_holds_only_settings_is_skipped_quietly(tmp_path):
    settings = SimpleNamespace(lr=0.1, sizes=[64, 10], activation=np.tanh, dtype=np.float32)
    path = save_update(
        {"w": np.ones(2), "settings": settings}, tmp_path / "u.safetensors", num_examples=1
    )
    assert list(load(path)) == ["w"]


@pytest.mark.parametrize("leaf", [deque([0.5]), SimpleNamespace(lr=np.float32(0.1))])
def test_unknown_container_of_numbers_is_named(tmp_path, leaf):
    tree = {"w": np.ones(2), "head": leaf, "activation": np.tanh, "dtype": np.float32}
    with collected_warnings() as found:
        save_update(tree, tmp_path / "u.safetensors", num_examples=1)
    assert [(one.code, one.message.count("'")) for one in found] == [("TensorsLeftOut", 2)]
    assert "'head'" in found[0].message
    save_update(tree, tmp_path / "u.safetensors", num_examples=1, exclude="head.*")


def test_index_and_folder_are_models(tmp_path):
    tree = {"a": np.ones(2), "b": np.full(3, 2.0)}
    files = {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}
    for name, file in files.items():
        save_update(tree, tmp_path / file, num_examples=None, include=name)
    index = tmp_path / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": files}))
    for path in (index, tmp_path):
        assert repr(load_aggregate({"a": np.zeros(2), "b": np.zeros(3)}, path)) == repr(tree)
        delta = save_update(tree, tmp_path / "client.safetensors", num_examples=1, as_delta=path)
        assert load(delta)["b"].tolist() == [0, 0, 0]
    (tmp_path / files["b"]).rename(tmp_path / "model.safetensors")
    with pytest.raises(UpdateError, match=files["b"]):
        load_aggregate(tree, index)
    with pytest.raises(UpdateError, match=r"'model\.safetensors', 'model\.safetensors\.index"):
        load_aggregate(tree, tmp_path)


def test_mismatched_model_is_rejected(tmp_path):
    file = save_update({"w": np.ones(3)}, tmp_path / "u.safetensors", num_examples=1)
    with pytest.raises(UpdateError, match=r"unexpected.*'w'"):
        load_aggregate({"v": np.ones(3)}, file)
    with pytest.raises(UpdateError, match=r"'w'.*\[3\].*\[4\]"):
        load_aggregate({"w": np.ones(4)}, file)


def twelve_arrays():
    return [np.full(2, index, "f4" if index % 2 else "f8") for index in range(12)]


@pytest.mark.parametrize("tree", [twelve_arrays(), [twelve_arrays()[:11], twelve_arrays()[11:]]])
def test_load_keeps_the_order_of_a_list(tree, tmp_path):
    path = save_update(tree, tmp_path / "list.safetensors", num_examples=1)
    np.testing.assert_equal(list(load(path).values()), twelve_arrays())


def test_list_matches_the_names_of_savez(tmp_path):
    model = tmp_path / "model.safetensors"
    np.savez(tmp_path / "model.npz", *twelve_arrays())
    convert_npz(tmp_path / "model.npz", model, None)
    ones = [np.ones(2)] * 12

    assert list(load(model)) == [f"arr_{index}" for index in range(12)]
    np.testing.assert_equal(load_aggregate(ones, model), twelve_arrays())
    with pytest.raises(UpdateError, match=r"unexpected.*arr_11"):
        load_aggregate(ones[:11], model)

    delta = save_update(ones, tmp_path / "delta.safetensors", num_examples=1, as_delta=model)
    assert list(load(delta)) == list(load(model))
    np.testing.assert_equal(load_aggregate(twelve_arrays(), delta, as_delta=True), ones)


class KerasVariable:
    """Has its dtype as text, and slices that NumPy cannot convert, as with the PyTorch backend."""

    dtype = "float32"
    shape = (2,)

    def __array__(self, dtype=None, copy=None):
        return np.array([1, 2], np.float32)

    def __getitem__(self, index):
        raise RuntimeError("the tensor requires grad")


def test_keras_variables_are_saved_and_loaded(tmp_path):
    path = save_update([KerasVariable()], tmp_path / "a.safetensors", num_examples=1)
    (loaded,) = load_aggregate([KerasVariable()], path)
    np.testing.assert_array_equal(loaded, np.array([1, 2], np.float32), strict=True)


def test_missing_gradient_in_a_flat_mapping_is_reported(tmp_path):
    gradients = {"body.weight": np.ones(2), "head.weight": None}
    with collected_warnings() as found:
        save_update(gradients, tmp_path / "u.safetensors", num_examples=1)
    [warning] = found
    assert warning.code == "TensorsLeftOut"
    assert "'head.weight'" in warning.message


@pytest.mark.parametrize(
    ("tree", "exclude"),
    [
        ({"body.weight": np.ones(2), "head.weight": None}, ["head.*"]),
        ({"dense": {"kernel": np.ones(2), "bias": None}, "head": None}, []),
    ],
)
def test_none_that_is_excluded_or_in_a_nested_tree_is_quiet(tmp_path, tree, exclude):
    with collected_warnings() as found:
        save_update(tree, tmp_path / "u.safetensors", num_examples=1, exclude=exclude)
    assert found == []
