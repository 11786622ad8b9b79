"""Downloads are verified against the model in a series' pointer."""

import json
from datetime import timedelta
from hashlib import sha256

import pytest
from support.memory_store import MemoryStore

from gradsharding._shared.documents.urls import Read
from gradsharding.api.pointer import Model, digest_of
from gradsharding.client import UrlAccess, UrlSet, download
from gradsharding.errors import ModelWarning, ObjectGone, StoreRefused

KEY, PARTS = "m.safetensors", (b"one", b"two")


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        bucket = store.bucket("b-1")
        bucket.put(KEY, b"".join(PARTS))
        yield bucket


def get(bucket, tmp_path, sha256_, etag=None, size=6, **options):
    reads = tuple(
        Read(bucket.name, key, bucket.presign_get(key, None, timedelta(hours=1)))
        for key in (KEY, f"{KEY}.manifest.json")
    )
    store = UrlAccess(UrlSet("a", 1 << 40, None, None, reads, ()), bucket.name)
    model = Model(bucket.name, KEY, etag or bucket.stat(KEY).etag, size, sha256_)
    return download(store, KEY, tmp_path / "m", pointed=model, **options)


def write_manifest(bucket, parts):
    document = {
        "output": {"etag": bucket.stat(KEY).etag},
        "parts": [{"bytes": len(part), "sha256": sha256(part).hexdigest()} for part in parts],
    }
    bucket.put(f"{KEY}.manifest.json", json.dumps(document).encode())
    return digest_of([part["sha256"] for part in document["parts"]])


def test_matching_manifest_and_pointer_verify_the_model(bucket, tmp_path):
    digest = write_manifest(bucket, PARTS)
    assert get(bucket, tmp_path, digest).checked == "sha256"


def test_single_part_model_needs_no_manifest(bucket, tmp_path):
    assert get(bucket, tmp_path, sha256(b"onetwo").hexdigest()).checked == "sha256"
    with pytest.raises(StoreRefused, match=KEY) as raised:
        get(bucket, tmp_path, "0" * 64)
    assert raised.value.code == "DigestMismatch"


def test_manifest_that_differs_from_pointer_is_rejected(bucket, tmp_path):
    write_manifest(bucket, PARTS)
    with pytest.raises(StoreRefused, match="manifest") as raised:
        get(bucket, tmp_path, "0" * 64 + "-2")
    assert raised.value.code == "DigestMismatch"
    assert list(tmp_path.iterdir()) == []


def test_large_size_in_pointer_and_manifest_is_not_believed(bucket, tmp_path):
    size, etag, digest = 2 << 30, bucket.stat(KEY).etag, "0" * 64
    manifest = {"output": {"etag": etag}, "parts": [{"bytes": size, "sha256": digest}]}
    bucket.put(f"{KEY}.manifest.json", json.dumps(manifest).encode())
    totals = set()
    with pytest.raises(StoreRefused, match="Checksum"):
        get(bucket, tmp_path, digest, size=size, progress=lambda _done, total: totals.add(total))
    assert totals == {6}


def test_overwritten_model_is_rejected(bucket, tmp_path):
    with pytest.raises(ObjectGone, match="pointer") as raised:
        get(bucket, tmp_path, None, etag="another")
    assert raised.value.status == 412


@pytest.mark.parametrize(("piece_bytes", "ranges"), [(6, 1), (2, 3)])
def test_model_is_requested_only_by_its_ranges(tmp_path, piece_bytes, ranges):
    with MemoryStore() as store:
        bucket = store.bucket("b-1")
        bucket.put(KEY, b"".join(PARTS))
        etag = bucket.stat(KEY).etag
        digest = write_manifest(bucket, PARTS)
        keys = []
        store.before = lambda _operation, key: keys.append(key)
        assert get(bucket, tmp_path, digest, etag, piece_bytes=piece_bytes).checked == "sha256"
    assert keys.count(KEY) == ranges


@pytest.mark.parametrize("piece_bytes", [6, 2])
def test_overwritten_model_is_rejected_although_its_manifest_matches(bucket, tmp_path, piece_bytes):
    etag = bucket.stat(KEY).etag
    digest = write_manifest(bucket, PARTS)
    bucket.put(KEY, b"twoone")
    with pytest.raises(ObjectGone) as raised:
        get(bucket, tmp_path, digest, etag, piece_bytes=piece_bytes)
    assert raised.value.status == 412
    assert not (tmp_path / "m").exists()


def get_folder(bucket, folder, config, readable, **more):
    write_manifest(bucket, PARTS)
    name = f"{KEY}.manifest.json"
    bucket.put(name, json.dumps(json.loads(bucket.get(name)) | {"config": config} | more).encode())
    for key in readable:
        bucket.put(key, key.encode())
    reads = tuple(
        Read(bucket.name, key, bucket.presign_get(key, None, timedelta(hours=1)))
        for key in (KEY, name, *readable)
    )
    store = UrlAccess(UrlSet("a", 1 << 40, None, None, reads, ()), bucket.name)
    return download(store, KEY, f"{folder}/")


def test_folder_receives_only_safe_config_paths(bucket, tmp_path):
    safe = ["1_Pooling/config.json", "modules.json"]
    unsafe = ["../up.json", "/root.json", "a//b.json", "a\\b.json", ".git/a.json", "a/run.py"]
    assert get_folder(bucket, tmp_path / "m", [*safe, *unsafe], safe).warnings == ()
    files = sorted(path for path in tmp_path.rglob("*") if path.is_file())
    assert files == sorted(tmp_path / "m" / name for name in (*safe, KEY))
    assert (tmp_path / "m" / safe[0]).read_text() == safe[0]


def test_missing_config_files_are_named(bucket, tmp_path):
    of_round = [{"code": "ConfigLeftOut", "message": "'modeling.py'"}]
    with pytest.warns(ModelWarning, match=r"'modeling\.py'.*'a/config\.json'"):
        done = get_folder(bucket, tmp_path, ["a/config.json"], [], warnings=of_round)
    assert [warning.code for warning in done.warnings] == ["ConfigLeftOut"]


def test_file_in_place_of_subfolder_is_reported(bucket, tmp_path):
    (tmp_path / "a").write_text("mine")
    with pytest.raises(StoreRefused, match=r"a/config\.json") as raised:
        get_folder(bucket, tmp_path, ["a/config.json"], ["a/config.json"])
    assert (raised.value.code, (tmp_path / "a").read_text()) == ("Busy", "mine")


def test_manifest_is_read_again_once_the_pointer_has_changed(compressed):
    series = compressed()
    series.close()
    name = "1/model.safetensors.manifest.json"
    with series.client() as client:
        assert series.download(client).left_out == {}
        left_out = [{"key": "1/updates/b.safetensors", "reason": "late"}]
        manifest = json.loads(series.bucket.get(name)) | {"rejected": left_out}
        series.bucket.put(name, json.dumps(manifest).encode())
        series.publish()
        assert series.download(client).left_out == {"1/updates/b.safetensors": "late"}


def test_patched_model_takes_one_read_of_its_manifest(compressed):
    series = compressed()
    with series.client() as client:
        series.train(client, 0.01)
        series.close()
        series.reads()
        series.download(client)
    of_model = [key for key in series.reads() if key.startswith("1/")]
    assert of_model == ["1/model.safetensors.manifest.json", "1/model.safetensors.patch"]
