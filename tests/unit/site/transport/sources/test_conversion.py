"""Convert ``.npz`` archives, and reject what cannot be converted. Needs no PyTorch."""

import importlib.util
import io
import sys
import tempfile
import tracemalloc
import zipfile

import numpy as np
import pytest
import safetensors.numpy

from gradsharding._site.transport.sources.conversion import (
    converted,
    converted_key,
    needs_conversion,
    split_selection,
)
from gradsharding.client import UrlAccess, UrlSet, upload
from gradsharding.errors import UpdateError

VALUES = np.arange(24).reshape(2, 3, 4)
ARRAYS = {
    "plain": VALUES.astype(np.float32),
    "fortran": np.asfortranarray(VALUES, np.float16),
    "big": VALUES.astype(">f8"),
    "big/fortran": np.asfortranarray(VALUES, ">i4"),
    "scalar": np.array(7),
    "empty": np.zeros((0, 3), order="F"),
    "mask": VALUES > 5,
}


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """Check that every test leaves no temporary file."""
    folder = tmp_path / "scratch"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    yield
    assert list(folder.iterdir()) == []


def npz(**arrays):
    file = io.BytesIO()
    np.savez(file, **arrays)
    return file.getvalue()


def zipped(name, body):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr(name, body)
    return file.getvalue()


def test_npz_keeps_values_in_every_layout(tmp_path):
    results = []
    for save, order in ((np.savez, 1), (np.savez_compressed, -1)):
        save(tmp_path / "a.npz", **dict(list(ARRAYS.items())[::order]))
        with converted(tmp_path / "a.npz", 5) as (path, warnings):
            results.append(path.read_bytes())
        assert not warnings
    assert results[0] == results[1]
    loaded = safetensors.numpy.load(results[0])
    assert loaded.keys() == ARRAYS.keys()
    for name, array in ARRAYS.items():
        expected = array.astype(array.dtype.newbyteorder("<"))
        np.testing.assert_array_equal(loaded[name], expected, strict=True)


@pytest.mark.parametrize("order", ["C", "F"])
def test_npz_is_converted_in_bounded_memory(tmp_path, order):
    array = np.arange(6 << 20, dtype=np.float64).reshape(2, -1, order=order)
    np.savez(tmp_path / "a.npz", w=array)
    tracemalloc.start()
    try:
        with converted(tmp_path / "a.npz", 1) as (path, _):
            peak = tracemalloc.get_traced_memory()[1]
            assert np.array_equal(safetensors.numpy.load_file(path)["w"], array)
    finally:
        tracemalloc.stop()
    assert peak < array.nbytes / 2


def with_header(text):
    length = len(text).to_bytes(4, "little")
    return zipped("w.npy", b"\x93NUMPY\2\0" + length + text.encode() + bytes(8))


def test_huge_npz_header_is_not_read(tmp_path):
    (tmp_path / "a.npz").write_bytes(with_header(" " * (8 << 20)))
    tracemalloc.start()
    try:
        with pytest.raises(UpdateError, match="too long"), converted(tmp_path / "a.npz", 1):
            pass
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 4 << 20


HEADER = "{'descr': %s, 'fortran_order': True, 'shape': %s}"
VALID = npz(w=np.ones(100))
UNUSED_STORE = UrlAccess(UrlSet("a", 0, None, None, (), ()), "none")
WITHOUT_TORCH = pytest.mark.skipif(bool(importlib.util.find_spec("torch")), reason="has PyTorch")


@pytest.mark.parametrize(
    ("name", "body", "pattern"),
    [
        ("a.npz", npz(w=np.array([{}], object)), "'w'.*pickled"),
        ("a.npz", npz(w=np.ones(2), note=np.array("text")), "'note'.*U4"),
        ("a.npz", npz(), "no data"),
        ("a.npz", VALID[:-30], "a.npz is not a valid"),
        ("a.npz", VALID.replace(b"\xf0\x3f", b"\xf0\x40", 1), "CRC"),
        ("a.npz", VALID.replace(b"(100,)", b"(900,)"), "a.npz is not a valid"),
        ("a.npz", with_header("{'shape': ("), "a.npz is not a valid.*header"),
        ("a.npz", with_header("{[]: 1}"), "a.npz is not a valid.*header"),
        ("a.npz", with_header(HEADER % ("()", "(1,)")), "a.npz is not a valid.*header"),
        ("a.npz", with_header(HEADER % ("'<f8'", "(True,)")), "shape of tensor 'w'"),
        ("a.npz", with_header(HEADER % ("'<f8'", (1,) * 70)), "70 dimensions"),
        ("a.npz", zipped("notes.txt", b""), "notes.txt"),
        ("a.pt", b"", "not a PyTorch checkpoint"),
        ("a.bin", b"version https://git-lfs.github.com/spec/v1", "git lfs pull"),
        ("a.pt", zipped("a/constants.pkl", b""), "TorchScript"),
        ("a.ckpt", bytes(40), "TensorFlow"),
        ("a.ckpt-7.index", b"", "TensorFlow"),
        ("a.ckpt.data-00000-of-00001", b"", "TensorFlow"),
        pytest.param("a.PTH", zipped("a/data.pkl", b""), "install torch", marks=WITHOUT_TORCH),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_file_is_rejected(tmp_path, name, body, pattern):
    (tmp_path / name).write_bytes(body)
    with pytest.raises(UpdateError, match=pattern):
        upload(tmp_path / name, UNUSED_STORE, "a.safetensors", num_examples=1)


@pytest.mark.parametrize(
    "method", [zipfile.ZIP_DEFLATED, zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA], ids=str
)
def test_damaged_compressed_member_is_rejected(tmp_path, method):
    path = tmp_path / "a.npz"
    with zipfile.ZipFile(path, "w", method) as archive, archive.open("w.npy", "w") as member:
        np.save(member, np.arange(1000.0))
    with converted(path, 1) as (update, _):
        assert safetensors.numpy.load_file(update)["w"].tolist() == list(range(1000))

    body = path.read_bytes()
    path.write_bytes(body[:60] + bytes(40) + body[100:])
    with pytest.raises(UpdateError, match=r"a\.npz is not a valid"), converted(path, 1):
        pass


def test_too_many_arrays_are_rejected_before_any_is_opened(tmp_path):
    path = tmp_path / "a.npz"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("w.npy", b"would be rejected as damaged")
        archive.filelist *= 140_001
    with pytest.raises(UpdateError, match="140,001 arrays"), converted(path, 1):
        pass


def test_fortran_array_may_have_many_dimensions(tmp_path):
    array = np.asfortranarray(np.arange(24.0).reshape(2, 3, *[1] * 37, 4))
    np.save(tmp_path / "a.npy", array)
    with converted(tmp_path / "a.npy", None) as (path, _):
        loaded = np.load(path)
    assert loaded.flags.c_contiguous
    assert np.array_equal(loaded, array)


def test_safetensors_under_another_name_is_not_converted(tmp_path):
    safetensors.numpy.save_file({"w": np.ones(2)}, tmp_path / "a.bin")
    assert not needs_conversion(tmp_path / "a.bin")


def test_selection_requires_a_pytorch_checkpoint(tmp_path):
    np.savez(tmp_path / "a.npz", w=np.ones(2))
    safetensors.numpy.save_file({"w": np.ones(2)}, tmp_path / "a.safetensors")
    for file in (tmp_path / "a.npz", tmp_path / "a.safetensors", tmp_path):
        with pytest.raises(UpdateError, match="cannot select 'ema'"):
            upload(f"{file}::ema", UNUSED_STORE, "a.safetensors", num_examples=1)


@pytest.mark.skipif(sys.platform == "win32", reason="file names cannot contain a colon")
def test_existing_name_is_not_a_selection(tmp_path):
    (tmp_path / "a.pt").touch()
    assert split_selection(tmp_path / "a.pt::b/c") == (tmp_path / "a.pt", "b/c")
    (tmp_path / "a.pt::b").touch()
    assert split_selection(tmp_path / "a.pt::b") == (tmp_path / "a.pt::b", None)


def test_converted_key_ends_with_safetensors():
    keys = ("u/a", "u/a.pt", "u/a.CKPT", "u/a.pth.tar", "u/a.safetensors")
    assert {converted_key(key) for key in keys} == {"u/a.safetensors"}
    with pytest.raises(UpdateError, match=r"u/a\.npy"):
        converted_key("u/a.npy")
