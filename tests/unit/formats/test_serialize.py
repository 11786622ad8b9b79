"""Serialization preserves an array's values regardless of its memory layout."""

import io

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy

from gradsharding.errors import UpdateError
from gradsharding.formats import npy, serialize
from gradsharding.formats import safetensors as reader

DTYPES = ["f8", "f4", "f2", "i8", "i4", "i2", "i1", "u8", "u4", "u2", "u1", "?"]


def unusual_arrays(dtype, folder):
    """Return arrays of one dtype in unusual memory layouts, keyed by a description."""
    base = np.arange(24).reshape(4, 6).astype(dtype)
    mapped = np.memmap(folder / "array", base.dtype, "w+", shape=base.shape)
    mapped[:] = base
    read_only = base.copy()
    read_only.flags.writeable = False
    return {
        "plain": base,
        "Fortran": np.asfortranarray(base),
        "transposed": base.T,
        "three axes": base.reshape(2, 3, 4).transpose(2, 0, 1),
        "strided": base[:, ::2],
        "rows": base[1:3],
        "backwards": base[::-1],
        "broadcast": np.broadcast_to(base[0], (3, 6)),
        "memory-mapped": mapped,
        "memory-mapped, transposed": mapped.T,
        "memory-mapped, sliced": mapped[1:, 2:5],
        "read-only": read_only.T,
        "big-endian": base.astype(base.dtype.newbyteorder(">")),
        "big-endian, Fortran": np.asfortranarray(base.astype(base.dtype.newbyteorder(">"))),
        "little-endian": base.astype(base.dtype.newbyteorder("<")),
        "unaligned": np.frombuffer(b"x" + base.tobytes(), base.dtype, offset=1).reshape(base.shape),
        "scalar": np.array(base[1, 1]),
        "big-endian scalar": np.array(base[1, 1]).astype(base.dtype.newbyteorder(">")),
        "empty": np.zeros((0, 3), dtype, order="F"),
    }


def header_of(body):
    return reader.parse(body[: reader.header_length(body, len(body), len(body))], len(body))


@pytest.mark.parametrize("dtype", DTYPES)
def test_safetensors(dtype, tmp_path):
    arrays = unusual_arrays(dtype, tmp_path)
    got = safetensors.numpy.load(serialize.to_safetensors(arrays, 12))
    assert got.keys() == arrays.keys()
    for name, array in arrays.items():
        assert (got[name].shape, got[name].dtype) == (array.shape, np.dtype(dtype)), name
        np.testing.assert_array_equal(got[name], array, err_msg=name)


def test_bfloat16():
    array = np.arange(24).reshape(4, 6).astype(ml_dtypes.bfloat16)
    body = serialize.to_safetensors({"x": array.T}, 1)
    header = header_of(body)
    assert header.tensors[0][:3] == ("x", "BF16", (6, 4))
    assert body[header.data_start :] == array.T.tobytes()


@pytest.mark.parametrize("dtype", DTYPES)
def test_npy(dtype, tmp_path):
    arrays = unusual_arrays(dtype, tmp_path)
    del arrays["empty"]  # rounds reject a file without data
    for name, array in arrays.items():
        body = serialize.to_npy(array)
        header = npy.parse(body[: npy.header_length(body, len(body), len(body))], len(body))
        assert header.tensors[0].shape == array.shape, name
        np.testing.assert_array_equal(np.load(io.BytesIO(body)), array, err_msg=name)
        assert (
            body[header.data_start :] == array.astype(np.dtype(dtype).newbyteorder("<")).tobytes()
        ), name


def test_contiguous_array_is_not_copied():
    array = np.ones((3, 4), "<f4")
    assert np.shares_memory(serialize.safetensors_layout(array), array)


def test_accepts_lists_and_scalars():
    got = safetensors.numpy.load(serialize.to_safetensors({"list": [[1.0, 2.0]], "number": 3}, 1))
    assert (got["list"].tolist(), got["number"].shape) == ([[1.0, 2.0]], ())


@pytest.mark.parametrize(
    "array", [np.ones(2, "c8"), ["a"], [None], np.ones(2, "M8[s]"), np.zeros(2, "f4,i4")]
)
def test_rejects_unsupported_dtype(array):
    with pytest.raises(UpdateError, match=r"unsupported dtype .*'x'"):
        serialize.to_safetensors({"x": array}, 1)
    with pytest.raises(UpdateError, match=r"unsupported dtype .*'array'"):
        serialize.to_npy(array)


def test_npy_rejects_bfloat16():
    with pytest.raises(UpdateError, match="unsupported dtype bfloat16"):
        serialize.to_npy(np.ones(2, ml_dtypes.bfloat16))


@pytest.mark.parametrize("tensors", [{0: [1.0]}, {"a": [1.0], None: [2.0]}])
def test_rejects_non_string_name(tensors):
    with pytest.raises(UpdateError, match=r"tensor name (0|None)\b"):
        serialize.to_safetensors(tensors, 1)


def test_rejects_masked_array():
    with pytest.raises(ValueError, match=r"'x'.*masked"):
        serialize.to_safetensors({"x": np.ma.masked_invalid([1.0, np.nan])}, 1)


@pytest.mark.parametrize("weight", [0, -1, 2**53 + 1, 812.5, np.float64("nan"), np.inf, "7", None])
def test_rejects_invalid_weight(weight):
    with pytest.raises(UpdateError, match=f"num_examples is {weight};"):
        serialize.to_safetensors({}, weight)


def test_accepts_numpy_integer_weight():
    assert serialize.to_safetensors({"x": [1.0]}, np.uint16(7)) == serialize.to_safetensors(
        {"x": [1.0]}, 7
    )


@pytest.mark.parametrize(
    ("given", "want"),
    [(None, {"format": "pt", "num_examples": "7"}), ({"format": "np", "k": "v"}, {"format": "np", "k": "v", "num_examples": "7"})],
)  # fmt: skip
def test_metadata(given, want):
    body = serialize.to_safetensors({"x": [1.0]}, 7, given)
    assert header_of(body).metadata == want


def test_serialization_is_deterministic():
    metadata = {f"key {number}": "ä" for number in range(20)}
    backwards = dict(reversed(metadata.items()))
    files = {serialize.to_safetensors({"w": np.ones(3)}, 5, one) for one in (metadata, backwards)}
    assert len(files) == 1
    assert safetensors.numpy.load(files.pop())["w"].tolist() == [1, 1, 1]


def test_tensor_order_matches_library():
    """Updates saved by this package and by the library must have the same layout."""
    arrays = {f"{name} {dtype}": np.ones(3, dtype) for dtype in DTYPES for name in "ba"}
    arrays["bfloat"] = np.ones(3, ml_dtypes.bfloat16)

    def order(body):
        return [tensor.name for tensor in header_of(body).tensors]

    assert order(serialize.to_safetensors(arrays, 1)) == order(safetensors.numpy.save(arrays))


def test_buffers_share_memory_with_arrays():
    array = np.ones((3, 4), "<f4")
    _, data = serialize.to_buffers({"x": array}, 1)
    assert np.shares_memory(np.frombuffer(data, np.uint8), array)
