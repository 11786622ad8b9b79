"""Putting tensors into a local model."""

import json
import os
import tracemalloc

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from support.sharded_folders import save_shards

from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.overlay import overlay
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding.client import load

MODEL = {"body": np.arange(6, dtype="f4"), "head": np.zeros(3, "f4"), "steps": np.array([1])}


@pytest.fixture
def stored(tmp_path):
    def stored(tensors):
        save_file(tensors, tmp_path / "own.safetensors")
        return stored_tensors(locate(tmp_path / "own.safetensors").headers)

    return stored


@pytest.mark.parametrize("is_linked", [False, True])
def test_equal_layout_is_written_in_place_unless_the_file_has_another_name(
    tmp_path, stored, is_linked
):
    model = tmp_path / "model.safetensors"
    save_file(MODEL, model)
    if is_linked:
        os.link(model, tmp_path / "other.safetensors")
    before = model.stat()
    own = {"head": np.ones(3, "f4")}
    assert overlay(model, stored(own)) == []
    np.testing.assert_equal(load_file(model), MODEL | own)
    assert os.path.samestat(before, model.stat()) is not is_linked
    if is_linked:
        np.testing.assert_equal(load_file(tmp_path / "other.safetensors"), MODEL)


@pytest.mark.parametrize(("length", "added"), [(5, 2), (0, 0)])
def test_missing_tensors_get_shards_of_the_given_size(tmp_path, stored, length, added):
    folder = tmp_path / "model"
    save_shards(folder, MODEL)
    index = folder / "model.safetensors.index.json"
    own = {"a": np.ones(length, "f4"), "b": np.ones(length, "f4")}
    assert len(overlay(index, stored(own | {"head": MODEL["head"]}), shard_size=30)) == added
    np.testing.assert_equal(dict(load(folder)), MODEL | own)
    for name, file in json.loads(index.read_bytes())["weight_map"].items():
        assert name in load_file(folder / file)


def test_rewriting_needs_bounded_memory(tmp_path, stored):
    model = tmp_path / "model.safetensors"
    save_file({"body": np.zeros(16 << 20, "u1")}, model)
    tensors = stored({"head": np.zeros(4 << 20, "f4")})
    tracemalloc.start()
    try:
        overlay(model, tensors)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 8 << 20
    assert model.stat().st_size > 32 << 20
