"""Upload folders as libraries write them: the right weights, their config, and distinct names."""

import json
import uuid
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import checkpoint, tensors

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._site.transport.sources.content import ContentWithHeader, MemoryContent
from gradsharding._site.transport.sources.model_folder import find_model
from gradsharding._site.transport.upload import suffix_of
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import UrlAccess, upload
from gradsharding.errors import ModelWarning, StoreRefused, UpdateError
from gradsharding.formats.model_config import marked_meaning
from gradsharding.formats.names import INDEX_NAME, INDEX_NAMES

MODEL, ADAPTER = "model.safetensors", "adapter_model.safetensors"
TRAINER = ["training_args.bin", "optimizer.pt", "scheduler.pt", "rng_state_0.pth", "config.json"]
LORA = {"adapter_config.json": json.dumps({"peft_type": "LORA", "r": 2, "lora_alpha": 4}).encode()}


class Interrupted(Exception):
    pass


def interrupt(*_):
    raise Interrupted


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}/"


def write(folder, files):
    """Create a folder from contents by path, or from a list of paths."""
    for name, body in (files if isinstance(files, dict) else dict.fromkeys(files, b"{}")).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(body)
    return folder


def single(seed, name=MODEL):
    return {name: safetensors.numpy.save(tensors(seed), {"format": "pt"})}


def accepted(bucket, prefix):
    return [one.update.etag for one in Collector(bucket, prefix, "NumExamples").collect().accepted]


@pytest.mark.parametrize(
    ("files", "chosen", "left_out"),
    [
        ([MODEL, f"._{MODEL}", "sub/._x.bin", ".git/x.bin", *TRAINER], MODEL, []),
        ([MODEL, "1_Pooling/config.json", "modules.json"], MODEL, []),
        ([MODEL, f"checkpoint-5/{MODEL}", *TRAINER], MODEL, ["checkpoint-5/"]),
        ([ADAPTER, f"checkpoint-5/{ADAPTER}"], ADAPTER, ["checkpoint-5/"]),
        ([MODEL, "model.fp16.safetensors"], MODEL, ["model.fp16.safetensors"]),
        (
            [MODEL, "pytorch_model.bin", "onnx/a/m.onnx"],
            MODEL,
            ["pytorch_model.bin", "onnx/a/m.onnx"],
        ),
        ([ADAPTER, "pytorch_model.bin"], ADAPTER, ["pytorch_model.bin"]),
        ([MODEL, "adapter_model.bin"], MODEL, ["adapter_model.bin"]),
        (["mine.safetensors", "head.pt"], "mine.safetensors", ["head.pt"]),
        (["pytorch_model.bin", "ema.pt", *TRAINER], "pytorch_model.bin", ["ema.pt"]),
        (["adapter_model.bin", *TRAINER], "adapter_model.bin", []),
        (["best.pth", *TRAINER], "best.pth", []),
    ],
)
def test_model_is_selected_and_other_weights_are_named(tmp_path, files, chosen, left_out):
    model = find_model(write(tmp_path, files))
    assert (model.weights, suffix_of(tmp_path)) == (tmp_path / chosen, ".safetensors")
    assert [warning.code for warning in model.warnings] == ["FilesLeftOut"] * bool(left_out)
    for warning in model.warnings:
        assert f": {', '.join(map(repr, left_out))}. " in warning.message


@pytest.mark.parametrize(
    ("files", "pattern"),
    [
        ([MODEL, f"2_Dense/{MODEL}"], "2_Dense/model.safetensors.*save_update"),
        (
            {MODEL: b"", "head/pytorch_model.bin": b"", "modules.json": b'[{"path": "head"}]'},
            "head/pytorch_model.bin",
        ),
        ({MODEL: b"", "modules.json": b"[" * 100_000}, "modules.json is nested too deeply"),
        (["model_index.json", "unet/a.safetensors", "vae/a.safetensors"], "'unet', 'vae'"),
        ([ADAPTER, f"french/{ADAPTER}"], "'french'.*selected_adapters"),
        ([f"english/{ADAPTER}", f"french/{ADAPTER}"], "'english/', 'french/'"),
        ([MODEL, ADAPTER], f"several models.*{ADAPTER}"),
        (["pytorch_model.bin", "adapter_model.bin"], "several models.*adapter_model.bin"),
        (["a.safetensors", "b.safetensors"], "'a.safetensors', 'b.safetensors'"),
        (["model-00001-of-00002.safetensors"], f"no {INDEX_NAME}.*00001-of-00002"),
        (["pytorch_model-00002-of-00010.bin"], "00002-of-00010"),
        ([f"checkpoint-900/{MODEL}", f"checkpoint-1000/{MODEL}", *TRAINER], "checkpoint-1000,"),
        (TRAINER, "no file with weights"),
    ],
)
def test_folder_without_one_whole_model_is_rejected(tmp_path, files, pattern):
    with pytest.raises(UpdateError, match=pattern):
        find_model(write(tmp_path, files))


def test_index_of_deleted_shards_is_ignored(tmp_path):
    write(tmp_path, single(0) | {INDEX_NAME: checkpoint(tensors(0))[INDEX_NAME]})
    assert find_model(tmp_path).weights == tmp_path / MODEL


def test_unlisted_shards_are_named_unless_they_are_an_earlier_save(tmp_path):
    others = ["model-00001-of-00002.fp16.safetensors", "model-00004-of-00003.safetensors"]
    write(tmp_path, ["model-00001-of-00002.safetensors", *others])
    (warning,) = find_model(write(tmp_path, checkpoint(tensors(0)))).warnings
    assert f": {others[0]!r}, {others[1]!r}. " in warning.message


def test_replaced_header_is_read_at_every_offset():
    first, second = MemoryContent([memoryview(b"oldTA")]), MemoryContent([memoryview(b"DA..")])
    content = ContentWithHeader(b"header", [(second, 0, 2), (first, 1, 1), (first, 3, 5)])
    for start in range(10):
        for end in range(start + 1, 11):
            assert bytes(content.read(start, end)) == b"headerDATA"[start:end]
    assert content.size == 10


@pytest.mark.parametrize("name", [*INDEX_NAMES, "model.safetensors.index.fp16.json"])
def test_library_index_names_are_accepted(embedded, prefix, tmp_path, name):
    bucket, store = embedded
    write(tmp_path, checkpoint(tensors(0)))
    (tmp_path / INDEX_NAME).rename(tmp_path / name)
    done = upload(tmp_path, store, f"{prefix}a")
    assert (accepted(bucket, prefix), suffix_of(tmp_path)) == ([done.etag], "")


def test_copied_checkpoint_with_other_index_name_is_not_overwritten(embedded, prefix, tmp_path):
    bucket, store = embedded
    for name, body in checkpoint(tensors(0)).items():
        bucket.put(f"{prefix}a/{name.replace(INDEX_NAME, INDEX_NAMES[1])}", body)
    with pytest.raises(StoreRefused) as raised:
        upload(write(tmp_path, checkpoint(tensors(1))), store, f"{prefix}a")
    assert raised.value.code == "KeyExists"


@pytest.mark.parametrize("has_credentials", [True, False])
def test_config_is_carried_in_the_header(embedded, prefix, tmp_path, has_credentials):
    bucket, store = embedded
    if not has_credentials:
        request = UrlRequest([(None, store.bucket, prefix)], [])
        store = UrlAccess(Issuer(store, timedelta(hours=1)).issue("a", request), store.bucket)
    files, seen = single(0, ADAPTER) | LORA, []
    folder = write(tmp_path, files)
    done = upload(folder, store, f"{prefix}a", num_examples=1200.0, check=seen.append)
    body = bucket.get(done.key)
    metadata = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])["__metadata__"]
    assert (marked_meaning(metadata)["lora_alpha"], metadata["num_examples"]) == (4, "1200")
    assert [header.metadata for header in seen] == [metadata]
    np.testing.assert_equal(safetensors.numpy.load(body), tensors(0))
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == files
    assert upload(folder, store, f"{prefix}a", num_examples=1200).bytes_sent == 0


def test_config_is_carried_in_the_index(embedded, prefix, tmp_path):
    bucket, store = embedded
    folder, seen = write(tmp_path, checkpoint(tensors(0)) | LORA), []
    done = upload(folder, store, f"{prefix}a", check=seen.append)
    metadata = json.loads(bucket.get(done.key))["metadata"]
    assert (marked_meaning(metadata)["lora_alpha"], metadata["num_examples"]) == (4, 10)
    assert marked_meaning(seen[0].metadata) == marked_meaning(metadata)
    assert {tensor.name for tensor in seen[0].tensors} == set(tensors(0))
    assert accepted(bucket, prefix) == [done.etag]
    assert upload(folder, store, f"{prefix}a").bytes_sent == 0


@pytest.mark.parametrize("files", [single(0), checkpoint(tensors(0))], ids=["one", "many"])
def test_check_can_reject_before_sending(embedded, prefix, tmp_path, files):
    def reject(header):
        raise UpdateError(f"{len(header.tensors)} tensors")

    bucket, store = embedded
    with pytest.raises(UpdateError, match="3 tensors"):
        upload(write(tmp_path, files), store, f"{prefix}a", num_examples=10, check=reject)
    assert list(bucket.list(prefix)) == []


@pytest.mark.parametrize("save", [single, lambda seed: checkpoint(tensors(seed))])
def test_folders_with_one_name_do_not_collide_silently(embedded, prefix, tmp_path, save):
    bucket, store = embedded

    def send(client, seed, **options):
        folder = write(tmp_path / client / "final", save(seed))
        return upload(folder, store, f"{prefix}final", num_examples=10, **options)

    first = send("a", 0)
    assert send("a", 0).warnings == ()
    with pytest.raises(StoreRefused, match=f"{prefix}final.*{prefix}CLIENT") as raised:
        send("b", 1)
    assert (raised.value.code, "replace" in str(raised.value)) == ("KeyExists", False)
    with pytest.warns(ModelWarning, match=f"{prefix}CLIENT"):
        equal = send("b", 0)
    assert [warning.code for warning in equal.warnings] == ["NameCollision"]
    assert accepted(bucket, prefix) == [first.etag]
    with pytest.raises(StoreRefused, match=r"CLIENT.*--replace"):
        send("a", 1)
    with pytest.warns(ModelWarning, match=f"{prefix}CLIENT"):
        assert send("b", 1, replace=True).etag != first.etag


def test_incomplete_upload_of_another_client_is_kept(embedded, prefix, tmp_path):
    bucket, store = embedded
    a, b = (write(tmp_path / str(seed) / "final", checkpoint(tensors(seed))) for seed in (0, 1))
    with pytest.raises(Interrupted):
        upload(a, store, f"{prefix}final", progress=interrupt)
    with pytest.raises(StoreRefused, match="CLIENT"):
        upload(b, store, f"{prefix}final")
    done = upload(a, store, f"{prefix}final")
    assert (done.bytes_sent < done.bytes, accepted(bucket, prefix)) == (True, [done.etag])


@pytest.mark.parametrize(("machine", "options"), [("old", {}), ("new", {"owns_key": True})])
def test_own_incomplete_upload_is_replaced(embedded, prefix, tmp_path, machine, options):
    bucket, store = embedded
    old = write(tmp_path / "old" / "a", checkpoint(tensors(0)))
    with pytest.raises(Interrupted):
        upload(old, store, f"{prefix}a", progress=interrupt)
    new = write(tmp_path / machine / "a", checkpoint(tensors(1)))
    done = upload(new, store, f"{prefix}a", **options)
    assert accepted(bucket, prefix) == [done.etag]
