"""Models in other formats are named wherever a local model is read."""

import io
import json
import zipfile

import numpy as np
import pytest
import safetensors.numpy

from gradsharding._site.federation.local_update import local_update
from gradsharding._tools.setup.initial_model import find_initial_model, upload_initial_model
from gradsharding.client import UrlAccess, UrlSet, upload
from gradsharding.errors import UpdateError
from gradsharding.formats import foreign
from gradsharding.numpy import load_aggregate

UNUSED_STORE = UrlAccess(UrlSet("a", 0, None, None, (), ()), "none")
LFS = b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 7\n"


def zipped(*names):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in names:
            archive.writestr(name, b"{}")
    return buffer.getvalue()


def read_for_upload(path):
    upload(path, UNUSED_STORE, "a.safetensors", num_examples=1)


def read_for_init(path):
    model = find_initial_model(path, (), 1 << 20)
    upload_initial_model(model, UNUSED_STORE, "m/", parallel=1, progress=lambda *_: None)


def read_for_compression(path):
    with local_update(path, 1):
        pass


def read_for_loading(path):
    load_aggregate({"w": np.ones(2)}, path)


READERS = pytest.mark.parametrize(
    "read", [read_for_upload, read_for_init, read_for_compression, read_for_loading]
)
BY_CONTENT = [
    ("a.keras", zipped("metadata.json", "config.json", "model.weights.h5"), "Keras.*load_model"),
    ("a.weights.h5", b"\x89HDF\r\n\x1a\n" + bytes(40), "HDF5.*load_weights"),
    ("a.gguf", b"GGUF\x03" + bytes(40), "GGUF.*save_update"),
    ("a.onnx", b"\x08\x08\x12\x07pytorch\x1a\x052.6.0", "ONNX.*save_update"),
    ("a.tflite", b"\x1c\0\0\0TFL3" + bytes(40), "TensorFlow Lite"),
    ("flax_model.msgpack", b"\x81\xa6params\x81\xa1w", "Flax.*msgpack_restore"),
    ("a.npy", LFS, "git lfs pull"),
]


@READERS
def test_foreign_file_is_named_under_any_name(tmp_path, read):
    for usual, body, pattern in BY_CONTENT:
        for name in (usual, "update.safetensors", "update.pt"):
            (tmp_path / name).write_bytes(body)
            with pytest.raises(UpdateError, match=f"{name} is .*{pattern}"):
                read(tmp_path / name)


@READERS
@pytest.mark.parametrize(
    ("name", "body", "pattern"),
    [
        ("__0_0.distcp", zipped("archive/data.pkl"), "dcp_to_torch"),
        (".metadata", b"\x80\x04", "dcp_to_torch"),
        ("saved_model.pb", b"\x08\x01", "SavedModel"),
        ("a.safetensors", zipped("a/data.pkl"), "PyTorch checkpoint.*torch.load"),
        ("a.safetensors", zipped("w.npy"), "NumPy archive.*numpy.load"),
    ],
    ids=["distcp", "metadata", "saved-model", "torch", "npz"],
)
def test_file_that_needs_its_name_is_identified(tmp_path, read, name, body, pattern):
    (tmp_path / name).write_bytes(body)
    with pytest.raises(UpdateError, match=pattern):
        read(tmp_path / name)


@READERS
def test_shard_that_is_a_git_lfs_pointer_is_named(tmp_path, read):
    shard = "model-00001-of-00001.safetensors"
    (tmp_path / shard).write_bytes(LFS)
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"w": shard}}))
    with pytest.raises(UpdateError, match=f"{shard} is a Git LFS pointer"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("names", "pattern"),
    [
        ([".metadata", "__0_0.distcp"], "dcp_to_torch"),
        (["pytorch_model_fsdp_0/__0_0.distcp"], "pytorch_model_fsdp_0.*dcp_to_torch"),
        (["saved_model.pb", "variables/variables.data-00000-of-00001"], "SavedModel"),
        (["config.json", "tf_model.h5"], "tf_model.h5.*HDF5"),
        (["_CHECKPOINT_METADATA"], "Orbax"),
    ],
)
def test_foreign_folder_is_named(tmp_path, names, pattern):
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    with pytest.raises(UpdateError, match=pattern):
        read_for_loading(tmp_path)


def test_usable_model_is_accepted_despite_foreign_names(tmp_path):
    for name in ("a.h5", "model.safetensors"):
        safetensors.numpy.save_file({"w": np.full(2, 3.0)}, tmp_path / name)
    foreign.check_file(tmp_path / "a.h5")
    assert load_aggregate({"w": np.ones(2)}, tmp_path)["w"].tolist() == [3, 3]
