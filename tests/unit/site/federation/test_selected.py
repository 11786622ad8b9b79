"""Tensors that a series does not aggregate never leave the site."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.stepped_series import SteppedSeries, initial_tensors, update_key

from gradsharding.client import load
from gradsharding.errors import UpdateError
from gradsharding.numpy import save_update

PRIVATE = np.frombuffer(b"private!" * 4096, np.float32)


@pytest.fixture
def series(tmp_path):
    with MemoryStore() as store:
        updates = {"tensors": {"exclude": ["head.*"]}}
        yield SteppedSeries(store.bucket("federation"), tmp_path, updates=updates)


def trained():
    return {"head.weight": PRIVATE, **initial_tensors(1)}


def as_file(folder):
    safetensors.numpy.save_file(trained(), folder / "update.safetensors")
    return folder / "update.safetensors"


def as_npz(folder):
    np.savez(folder / "update.npz", **trained())
    return folder / "update.npz"


def as_shards(folder):
    tensors, first, second = trained(), "model-00001-of-00002", "model-00002-of-00002"
    files = {"head.weight": first, "b": first, "w": second, "steps": second}
    (folder := folder / "shards").mkdir()
    for stem in (first, second):
        part = {name: tensors[name] for name in files if files[name] == stem}
        safetensors.numpy.save_file(part, folder / f"{stem}.safetensors")
    index = {"weight_map": {name: f"{stem}.safetensors" for name, stem in files.items()}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    return folder


@pytest.mark.parametrize("save", [lambda _: trained(), as_file, as_npz, as_shards])
def test_plain_update_has_only_the_selected_tensors(series, tmp_path, save):
    series.publish(compression=None)
    series.client().upload(save(tmp_path), num_examples=7, metrics={"loss": 0.5})
    body = series.bucket.get(update_key(1))
    stored = safetensors.numpy.load(body)
    assert stored.keys() == initial_tensors().keys()
    assert all(np.array_equal(stored[name], value) for name, value in initial_tensors(1).items())
    assert b'"num_examples":"7"' in body
    assert b"loss" in body


def test_update_that_the_trainer_encoded_has_only_the_selected_tensors(series, tmp_path):
    base, file = tmp_path / "base.safetensors", tmp_path / "update.safetensors"
    safetensors.numpy.save_file(initial_tensors() | {"head.weight": PRIVATE * 0}, base)
    save_update(trained(), file, num_examples=7, as_delta=base, encoding="int8")
    series.client().upload(file)
    assert b"head.weight" not in series.bucket.get(update_key(1))
    (tmp_path / "stored.safetensors").write_bytes(series.bucket.get(update_key(1)))
    assert np.array_equal(load(tmp_path / "stored.safetensors")["w"], load(file)["w"])
    assert update_key(1) in [used["key"] for used in series.close()["participants"]]


def test_update_without_a_selected_tensor_is_rejected(series):
    series.publish(compression=None)
    with pytest.raises(UpdateError, match="matches no tensor"):
        series.client().upload({"head.weight": PRIVATE}, num_examples=1)
    assert series.bucket.stat(update_key(1)) is None
