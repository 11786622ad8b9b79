"""Downloading a stored file as Hugging Face shards."""

import asyncio
import json
import shutil
import sys
import tracemalloc
import uuid
from hashlib import sha256

import numpy as np
import pytest
import safetensors
import safetensors.numpy
from support.scripted_server import Reply, refusal, serving

from gradsharding._site.model_files.filesystem import exclusive_lock
from gradsharding._site.model_files.locating import locate
from gradsharding._site.transport.objects.options import parse_shard_size
from gradsharding.cli import main
from gradsharding.client import async_download, download, load
from gradsharding.errors import StoreRefused
from gradsharding.formats.safetensors import write_packed

INDEX = "model.safetensors.index.json"
METADATA = {"format": "pt", "note": "kept"}


def tensors(seed=0):
    """In this order, they have 400, 400, 2000, 0 and 400 bytes."""
    lengths = {"a": 100, "b": 100, "c": 500, "d": 0, "e": 100}
    rng = np.random.default_rng(seed)
    return {name: rng.random(length, np.float32) for name, length in lengths.items()}


def shard_names(count):
    return [f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)]


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def assert_holds(folder, expected):
    np.testing.assert_equal(load(folder), expected)


class Broken(Exception):
    pass


def break_midway(done, total):
    if done > total / 2:
        raise Broken


class Stored:
    """A model in a real store, and a folder for it."""

    def __init__(self, bucket, store, folder):
        self.bucket = bucket
        self.store = store
        self.folder = folder
        self.prefix = f"{uuid.uuid4().hex}/"
        self.key = f"{self.prefix}model.safetensors"
        self.put(safetensors.numpy.save(tensors(), METADATA))

    def put(self, body):
        self.body = body
        self.bucket.put(self.key, body)

    def put_manifest(self, *parts):
        digests = [{"bytes": len(part), "sha256": sha256(part).hexdigest()} for part in parts]
        manifest = {"output": {"etag": self.bucket.stat(self.key).etag}, "parts": digests}
        self.bucket.put(f"{self.key}.manifest.json", json.dumps(manifest).encode())

    def download(self, shard_size=1000, **options):
        options = {"piece_bytes": 700, **options}
        return download(self.store, self.key, self.folder, shard_size=shard_size, **options)

    def interrupt(self, shard_size=1000):
        with pytest.raises(Broken):
            self.download(shard_size, parallel=1, progress=break_midway)


@pytest.fixture
def stored(embedded, tmp_path):
    return Stored(*embedded, tmp_path / "model")


@pytest.mark.parametrize(
    ("size", "groups"),
    [(1, ["a", "b", "cd", "e"]), (800, ["ab", "cd", "e"]), ("5GB", ["abcde"])],
)
def test_shards_hold_the_tensors_and_metadata(stored, size, groups):
    stored.put_manifest(stored.body[:1001], stored.body[1001:])
    done = stored.download(size)
    files = shard_names(len(groups))
    assert (done.path, done.files, done.checked) == (stored.folder, (*files, INDEX), "sha256")
    assert done.bytes == done.bytes_received == len(stored.body)
    assert names(stored.folder) == [*files, INDEX]
    weight_map = {}
    for file, group in zip(files, groups, strict=True):
        with safetensors.safe_open(stored.folder / file, "np") as opened:
            assert (opened.keys(), opened.metadata()) == (list(group), METADATA)
        weight_map |= dict.fromkeys(group, file)
    index = json.loads((stored.folder / INDEX).read_text())
    assert index == {"metadata": {"total_size": 3200}, "weight_map": weight_map}
    assert_holds(stored.folder, tensors())


def test_shards_of_a_file_without_metadata_name_a_format(stored):
    stored.put(safetensors.numpy.save(tensors()))
    asyncio.run(async_download(stored.store, stored.key, stored.folder, shard_size="1kB"))
    assert locate(stored.folder).metadata == {"format": "pt"}


def test_aligned_tensors_stay_aligned(stored):
    layout = [("a", "U8", (7,)), ("b", "U8", (1,)), ("c", "F32", (1,))]
    stored.put(write_packed(layout, METADATA) + bytes(12))
    stored.download(7)
    headers = locate(stored.folder).headers.values()
    assert [tensor.start for header in headers for tensor in header.tensors] == [0, 0, 0]


def test_interrupted_download_keeps_the_old_model_and_resumes(stored):
    stored.download()
    stored.put(safetensors.numpy.save(tensors(1), METADATA))
    stored.interrupt()
    assert_holds(stored.folder, tensors())
    done = stored.download()
    assert 0 < done.bytes_received < done.bytes / 2
    assert (done.checked, names(stored.folder)) == ("md5", [*shard_names(3), INDEX])
    assert_holds(stored.folder, tensors(1))


@pytest.mark.parametrize("change", ["size", "model", "header"])
def test_download_starts_over_after_a_change(stored, change):
    stored.interrupt()
    if change == "model":
        stored.put(safetensors.numpy.save(tensors(1), METADATA))
    if change == "header":
        file = min((stored.folder / "shards.partial").iterdir())
        file.write_bytes(file.read_bytes().replace(b'"kept"', b'"lost"'))
    done = stored.download(1 if change == "size" else 1000)
    assert done.bytes_received == done.bytes
    assert names(stored.folder) == list(done.files)
    assert locate(stored.folder).metadata == METADATA
    assert_holds(stored.folder, safetensors.numpy.load(stored.body))


@pytest.mark.parametrize("offset", [20, -1], ids=["header", "data"])
def test_shards_that_do_not_match_the_digest_are_discarded(stored, offset):
    other = bytearray(stored.body)
    other[offset] ^= 1
    stored.put_manifest(other)
    with pytest.raises(StoreRefused) as caught:
        stored.download()
    assert (caught.value.code, names(stored.folder)) == ("DigestMismatch", [])


def test_complete_shards_are_fetched_again_only_if_damaged(stored):
    stored.download()
    assert stored.download().bytes_received == 0
    last = stored.folder / shard_names(3)[-1]
    last.write_bytes(last.read_bytes()[:-4] + bytes(4))
    assert stored.download().bytes_received == len(stored.body)
    assert_holds(stored.folder, tensors())


def test_failed_replacement_leaves_no_index_for_a_mixture(stored):
    stored.download()
    stored.put(safetensors.numpy.save(tensors(1), METADATA))
    last = stored.folder / shard_names(3)[-1]
    last.unlink()
    last.mkdir()  # no file can be renamed to it
    with pytest.raises(OSError, match=last.name):
        stored.download()
    assert INDEX not in names(stored.folder)


def test_earlier_weights_go_and_other_files_stay(stored):
    stored.bucket.put(f"{stored.prefix}config.json", b"{}")
    stored.download(1)
    own = ["config.json", "notes.txt", "optimizer.safetensors"]
    for name in [*own, "model.safetensors", "model.safetensors.partial"]:
        (stored.folder / name).write_text("earlier")
    stored.download(config=["config.json"])
    assert names(stored.folder) == sorted([*own, *shard_names(3), INDEX])
    assert {(stored.folder / name).read_text() for name in own} == {"earlier"}


def test_single_file_next_to_earlier_shards_is_reported(stored, caplog):
    stored.folder.mkdir()
    stored.download(None)
    stored.download()
    assert caplog.messages == []
    stored.download(None)
    (message,) = caplog.messages
    assert f"delete {INDEX} and its shards" in message
    assert names(stored.folder) == [*shard_names(3), "model.safetensors", INDEX]


def test_download_takes_the_space_of_one_model_and_little_memory(stored):
    stored.download()  # imports the modules, which would count as memory
    shutil.rmtree(stored.folder)
    large = {name: np.ones(1 << 20, np.float32) for name in "ab"}
    stored.put(safetensors.numpy.save(large))
    sizes = []

    def measure(_done, _total):
        files = [path for path in stored.folder.rglob("*") if path.is_file()]
        sizes.append(sum(path.stat().st_size for path in files))

    tracemalloc.start()
    try:
        stored.download("4MiB", piece_bytes=256 << 10, parallel=1, progress=measure)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(stored.body) < max(sizes) < len(stored.body) + 1000
    assert peak < 3 << 20


@pytest.mark.parametrize(
    ("config", "content", "expected"),
    [
        ("config.json", b'{"_diffusers_version": "1"}', "diffusion_pytorch_" + INDEX),
        ("adapter_config.json", b"{}", "adapter_model.safetensors"),
        ("open_clip_config.json", b"{}", "open_clip_model.safetensors"),
    ],
)
def test_weights_are_named_for_their_library(stored, config, content, expected):
    stored.bucket.put(stored.prefix + config, content)
    done = stored.download(config=[config])
    assert done.files[-1] == expected
    assert names(stored.folder) == sorted([config, *done.files])
    assert_holds(stored.folder, tensors())


def test_split_model_keeps_its_files(stored, caplog):
    (piece,) = shard_names(1)
    stored.bucket.put(stored.prefix + piece, stored.body)
    stored.key = stored.prefix + INDEX
    stored.put(json.dumps({"weight_map": dict.fromkeys(tensors(), piece)}).encode())
    assert stored.download(1).files == (piece, INDEX)
    assert "ignoring the shard size" in caplog.text


@pytest.mark.parametrize(
    ("name", "body", "problem"),
    [
        ("model.npy", b"\x93NUMPY", "not a .safetensors file"),
        ("model.safetensors", b"", "too small"),
        ("model.safetensors", write_packed([("a", "U8", (2,))], {}) + b"1", "truncated"),
        (
            "model.safetensors",
            write_packed([(str(number), "U8", ()) for number in range(501)], {}) + bytes(501),
            "501 files",
        ),
    ],
    ids=["npy", "empty", "truncated", "many"],
)
def test_unsuitable_object_is_rejected(stored, name, body, problem):
    stored.key = stored.prefix + name
    stored.put(body)
    with pytest.raises(StoreRefused, match=problem) as caught:
        stored.download(1)
    assert caught.value.code == "CannotShard"


def test_file_at_the_destination_is_kept(stored):
    stored.folder.write_text("the user's")
    with pytest.raises(StoreRefused, match="is a file"):
        stored.download()
    assert stored.folder.read_text() == "the user's"


@pytest.mark.parametrize(
    ("size", "expected"),
    [
        *((size, 5 * 10**9) for size in ("5GB", "5gb", " 5 GB ", "5G", "5e9", 5e9, 5 * 10**9)),
        ("5GiB", 5 << 30),
        ("500Mi", 500 << 20),
        ("1.1MB", 1_100_000),
        ("12B", 12),
    ],
)
def test_size_is_parsed(size, expected):
    assert parse_shard_size(size) == expected


@pytest.mark.parametrize("size", ["", "GB", "5XB", "5iB", "5,5GB", "0GB", 0, -1, True, "inf", [5]])
def test_invalid_size_is_rejected_before_any_request(size):
    with pytest.raises(ValueError, match="invalid shard size") as caught:
        download(None, "model.safetensors", "model", shard_size=size)
    assert repr(size) in str(caught.value)


@pytest.fixture
def run(seaweedfs, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)

    def run_download(key, *arguments, endpoint=seaweedfs.endpoint):
        return main(["download", f"s3://clients/{key}", "--endpoint", endpoint, *arguments])

    return run_download


def test_command_writes_shards(stored, run, capsys):
    assert run(stored.key, str(stored.folder), "--shard-size", "1kB") == 0
    assert names(stored.folder) == [*shard_names(3), INDEX]
    assert "warning" not in capsys.readouterr().err
    assert run(stored.key, str(stored.folder), "--shard-size", "huge") == 2
    assert "'huge'" in capsys.readouterr().err
    assert run(stored.key, "--shard-size", "1kB") == 2
    assert run(stored.key, str(stored.folder / INDEX), "--shard-size", "1kB") == 2


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux is asked")
@pytest.mark.parametrize(("size", "is_too_large"), [(1 << 20, False), (1 << 60, True)])
def test_model_too_large_to_map_is_reported_first(run, tmp_path, capsys, size, is_too_large):
    def answer(request):
        if request.method == "HEAD":
            return Reply(200, headers={"Content-Length": str(size), "ETag": '"e"'})
        return refusal("NoSuchKey", 404)

    # The lock ends the download before its first byte.
    with serving(answer) as (endpoint, _), exclusive_lock(tmp_path / "m.partial.lock"):
        assert run("model.safetensors", str(tmp_path / "m"), endpoint=endpoint) == 4
    errors = capsys.readouterr().err
    assert "already downloading" in errors
    assert ("--shard-size" in errors) == is_too_large
