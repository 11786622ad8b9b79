"""A patch rebuilds the model bit for bit, and an invalid one is rejected."""

import json
import subprocess
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from support.encoded_updates import BF16, ENCODING, decoded, encoded_update
from support.patch_files import rebuild

from gradsharding._site.model_files.floats import TILE
from gradsharding._site.model_files.growing import GrowingFile
from gradsharding._site.model_files.patching import apply_patch
from gradsharding.client import load
from gradsharding.errors import UpdateError

PATCH = "gradsharding.patch"


def rounded_once(values, dtype):
    """Round to odd in float32 first, because ml_dtypes converts float64 through float32."""
    if dtype is not BF16:
        return values.astype(dtype)
    near = values.astype("f4")
    toward_zero = np.where(np.abs(near) > np.abs(values), np.nextafter(near, np.float32(0)), near)
    return (toward_zero.view("u4") | (near != values)).view("f4").astype(BF16)


def patch_of(changes, encodings, model):
    header = model[8 : 8 + int.from_bytes(model[:8], "little")].decode()
    target = {"version": 1, "base": {"key": "0.safetensors", "etag": "e"}, "header": header}
    return encoded_update(changes, encodings, {PATCH: json.dumps(target)})


def write_round(folder, dtype=np.float32, encoding="int8", size=2 * TILE + 300):
    """Write ``base`` and ``patch``. Return the new model's bytes and the patch's tensors."""
    random = np.random.default_rng(0)
    base = {
        "w": random.standard_normal(size).astype(dtype),
        "frozen": np.arange(3).astype(dtype),
        "b": np.ones(3, dtype),
        "steps": np.array(1),
    }
    step = (random.standard_normal(size) / 50).astype(dtype)
    base["w"][:2], step[0] = (-np.inf, -0.0), 0
    changes = {"w": step, "b": np.array([-0.0, 2, np.inf], dtype), "steps": np.array(2)}
    new = rounded_once(base["w"].astype("f8") + decoded(step, encoding), dtype)
    model = encoded_update(base | changes | {"w": new}, metadata={"round": "1"})
    (folder / "base").write_bytes(encoded_update(base, metadata={}))
    (folder / "patch").write_bytes(patch_of(changes, {"w": encoding}, model))
    return model, changes


@pytest.mark.parametrize("extra", [-100, 100])
def test_spare_file_of_any_size_is_used_up(tmp_path, extra):
    model, _ = write_round(tmp_path)
    (spare := tmp_path / "spare").write_bytes(b"x" * (len(model) + extra))
    new = rebuild(tmp_path / "base", tmp_path / "patch", tmp_path / "new", spare)
    assert (new.read_bytes() == model, spare.exists()) == (True, False)


@pytest.mark.parametrize("dtype", [np.float16, BF16, np.float32, np.float64])
@pytest.mark.parametrize("encoding", ["int8", "int4"])
def test_model_is_rebuilt_in_place(tmp_path, dtype, encoding):
    model, _ = write_round(tmp_path, dtype, encoding)
    base = tmp_path / "base"
    assert rebuild(base, tmp_path / "patch", base).read_bytes() == model


def test_bfloat16_needs_neither_ml_dtypes_nor_kernels(tmp_path, monkeypatch):
    model, _ = write_round(tmp_path, BF16)
    program = (
        "import sys, pathlib; sys.modules['ml_dtypes'] = None\n"
        f"sys.path.append({str(Path(__file__).parents[3])!r})\n"
        "from support.patch_files import rebuild\n"
        "rebuild(*map(pathlib.Path, ['base', 'patch', 'new']))"
    )
    monkeypatch.setenv("GRADSHARDING_KERNELS", "numpy")
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=50)
    assert (tmp_path / "new").read_bytes() == model


@pytest.mark.parametrize(
    ("changed", "encoding", "keyword"),
    [
        ({"other": np.ones(2)}, "int8", "unexpected.*'other'"),
        ({"b": np.ones(4, "f4")}, "int8", "shape.*'b'"),
        ({"b": np.ones(3, "f2")}, "int8", "dtype.*'b'"),
        ({}, "bf16", "'w' is neither"),
        ({"w": np.full(2 * TILE + 300, np.nan, "f4")}, "int8", "'w'.*not finite"),
    ],
)
def test_invalid_tensor_is_named(tmp_path, changed, encoding, keyword):
    model, changes = write_round(tmp_path)
    with np.errstate(invalid="ignore"):
        (tmp_path / "patch").write_bytes(patch_of(changes | changed, {"w": encoding}, model))
    with pytest.raises(UpdateError, match=keyword):
        rebuild(tmp_path / "base", tmp_path / "patch", tmp_path / "new")
    assert {path.name for path in tmp_path.iterdir()} == {"base", "patch"}


def test_other_files_are_rejected(tmp_path):
    write_round(tmp_path, size=4096)
    other = (tmp_path / "base").rename(tmp_path / "other")
    write_round(tmp_path)
    with pytest.raises(UpdateError, match="not a valid patch"):
        rebuild(other, tmp_path / "patch", tmp_path / "new")
    with pytest.raises(UpdateError, match="not a patch"):
        rebuild(tmp_path / "base", other, tmp_path / "new")
    for name in ("model.safetensors.patch", "model.safetensors"):
        (tmp_path / name).write_bytes((tmp_path / "patch").read_bytes())
        with pytest.raises(UpdateError, match="is a patch"):
            load(tmp_path / name)


def test_damaged_header_raises_only_update_error(tmp_path):
    model, _ = write_round(tmp_path, size=300)
    patch, random = (tmp_path / "patch").read_bytes(), np.random.default_rng(1)
    assert ENCODING.encode() in patch
    rejected = 0
    for at in random.integers(0, 8 + int.from_bytes(patch[:8], "little"), 200):
        damaged = patch[:at] + bytes([random.choice(list(b'09-"[{,:F\xff'))]) + patch[at + 1 :]
        (tmp_path / "patch").write_bytes(damaged)
        try:
            new = rebuild(tmp_path / "base", tmp_path / "patch", tmp_path / "new")
        except UpdateError:
            rejected += 1
        else:
            assert new.stat().st_size == len(model)
    assert rejected > 150


def test_memory_does_not_depend_on_the_model(tmp_path):
    model, _ = write_round(tmp_path, size=4 << 20)
    tracemalloc.start()
    try:
        rebuild(tmp_path / "base", tmp_path / "patch", tmp_path / "new")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < len(model) / 3


def test_patch_is_applied_while_it_arrives(tmp_path):
    model, _ = write_round(tmp_path, size=40 * TILE)
    path, asked = tmp_path / "patch", []
    body = path.read_bytes()
    path.write_bytes(b"\xff" * len(body))

    class ArrivesOnDemand(GrowingFile):
        def wait(self, end):
            asked.append(end)
            with path.open("r+b") as file:
                file.write(body[:end])

    chunks = apply_patch(tmp_path / "base", ArrivesOnDemand(path, len(body)))
    start = b""
    while len(start) < len(model) / 4:
        start += next(chunks)
    assert max(asked) < len(body) / 2
    assert start + b"".join(chunks) == model
