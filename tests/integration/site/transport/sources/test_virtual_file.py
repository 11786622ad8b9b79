"""Shards, and files without a number of examples, are uploaded as one file that is never written."""

import os
import sys
import tracemalloc
import uuid
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.encoded_updates import encoded_checkpoint
from support.round_kit import tensors
from support.sharded_folders import metadata_in, save_shards

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._site.transport.sources.shards import OpenFiles, as_one_file, open_shards
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import UrlAccess, load, upload
from gradsharding.errors import UpdateError
from gradsharding.formats.model_config import marked_meaning
from gradsharding.formats.names import INDEX_NAME

PART = 5 << 20
FIRST = "model-00001-of-00003.safetensors"
LAST = "model-00003-of-00003.safetensors"


class Interrupted(Exception):
    pass


def interrupt(*_):
    raise Interrupted


class Site:
    """One client's key in a real S3 server."""

    def __init__(self, bucket, store):
        self.bucket = bucket
        self.store = store
        self.prefix = f"{uuid.uuid4().hex}/"
        self.key = f"{self.prefix}a.safetensors"

    def urls(self, up_to=None):
        request = UrlRequest([(None, self.store.bucket, self.prefix)], [], up_to=up_to)
        issued = Issuer(self.store, timedelta(hours=1)).issue("a", request)
        [update] = issued.updates
        if up_to is not None:  # short parts keep the tests quick
            update = replace(update, multipart=replace(update.multipart, part_bytes=PART))
        return UrlAccess(replace(issued, updates=(update,)), self.store.bucket)

    def keys(self):
        return [info.key for info in self.bucket.list(self.prefix)]

    def stored(self):
        return safetensors.numpy.load(self.bucket.get(self.key))

    def accepted(self):
        [accepted] = Collector(self.bucket, self.prefix, "NumExamples").collect().accepted
        return accepted


@pytest.fixture
def site(embedded):
    return Site(*embedded)


def large_tensors(size=4 << 20):
    random = np.random.default_rng(0)
    return {name: np.frombuffer(random.bytes(size), np.uint8) for name in "abc"}


def many_tensors():
    return {f"layer.{number}": np.full(2, number, np.float32) for number in range(300)}


def rewrite(path):
    """Save other values of the same size, as a trainer's next step would."""
    modified = path.stat().st_mtime_ns
    with path.open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        last = file.read(1)[0]
        file.seek(-1, os.SEEK_END)
        file.write(bytes([last ^ 1]))
    os.utime(path, ns=(modified, modified + 10**10))


def test_folder_is_one_update_with_weight_config_and_metrics(site, tmp_path):
    save_shards(tmp_path, tensors(1), files=2)  # an earlier save, which the index no longer names
    save_shards(tmp_path, tensors(0))
    (tmp_path / "adapter_config.json").write_text('{"peft_type": "LORA", "lora_alpha": 4}')
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    access = site.urls()
    options = {"num_examples": 7, "metrics": {"loss": 0.5}}
    done = upload(tmp_path, access, site.key, **options)
    assert site.keys() == [done.key] == [site.key]
    np.testing.assert_equal(site.stored(), tensors(0))
    accepted = site.accepted()
    assert (accepted.weight, accepted.update.metrics) == (7, (("loss", 0.5),))
    metadata = metadata_in(site.bucket.get(site.key))
    assert (metadata["format"], marked_meaning(metadata)["lora_alpha"]) == ("pt", 4)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
    assert upload(tmp_path, access, site.key, **options).bytes_sent == 0


@pytest.mark.parametrize("has_credentials", [True, False])
def test_upload_of_an_index_resumes(site, tmp_path, has_credentials):
    index = save_shards(tmp_path, large_tensors()) / INDEX_NAME
    access = site.store if has_credentials else site.urls(up_to=3 * PART_BYTES)
    options = {"num_examples": 7, "part_bytes": PART, "parallel": 1}
    with pytest.raises(Interrupted):
        upload(index, access, site.key, progress=interrupt, **options)
    assert site.keys() == []
    done = upload(index, access, site.key, **options)
    assert done.bytes_sent == done.bytes - PART
    np.testing.assert_equal(site.stored(), large_tensors())
    assert (site.keys(), site.accepted().weight) == ([site.key], 7)


def test_index_needs_the_key_of_a_file(site, tmp_path):
    index = save_shards(tmp_path, tensors(0)) / INDEX_NAME
    with pytest.raises(UpdateError, match=r"a\.npy.*\.safetensors"):
        upload(index, site.store, f"{site.prefix}a.npy", num_examples=7)


def test_array_is_uploaded_as_safetensors_with_urls(site, tmp_path):
    np.save(tmp_path / "a.npy", np.arange(6.0))
    upload(tmp_path / "a.npy", site.urls(), site.key, num_examples=7, metrics={"loss": 0.5})
    np.testing.assert_equal(site.stored(), {"array": np.arange(6.0)})
    accepted = site.accepted()
    assert (accepted.weight, accepted.update.metrics) == (7, (("loss", 0.5),))


def test_encoded_shards_keep_their_encodings(site, tmp_path):
    random = np.random.default_rng(0)
    groups = [{name: random.standard_normal(4096, np.float32)} for name in "ab"]
    (folder := tmp_path / "shards").mkdir()
    for name, body in encoded_checkpoint(groups, {"a": "int8", "b": "int4"}).items():
        (folder / name).write_bytes(body)
    upload(folder, site.urls(), site.key)
    (tmp_path / "stored.safetensors").write_bytes(site.bucket.get(site.key))
    np.testing.assert_equal(dict(load(tmp_path / "stored.safetensors")), dict(load(folder)))


@pytest.mark.parametrize(
    ("damage", "pattern"),
    [
        (Path.unlink, f"{LAST}.*missing"),
        (lambda path: path.write_bytes(path.read_bytes()[:-1]), "bytes"),
        (lambda path: path.write_bytes(path.with_name(FIRST).read_bytes()), f"{LAST}.*disagree"),
    ],
    ids=["missing", "truncated", "other-tensors"],
)
def test_damaged_folder_is_not_uploaded(site, tmp_path, damage, pattern):
    damage(save_shards(tmp_path, tensors(0)) / LAST)
    with pytest.raises(UpdateError, match=pattern):
        upload(tmp_path, site.urls(), site.key, num_examples=7)
    assert site.keys() == []


def test_folder_without_a_weight_is_not_uploaded(site, tmp_path):
    with pytest.raises(UpdateError, match="num_examples is missing"):
        upload(save_shards(tmp_path, tensors(0)), site.urls(), site.key)
    assert site.keys() == []


@pytest.mark.parametrize("name", [FIRST, LAST], ids=["sent", "unsent"])
def test_shard_that_changes_between_parts_stores_nothing(site, tmp_path, name):
    save_shards(tmp_path, large_tensors())
    pending = [tmp_path / name]

    def change(*_):
        if pending:
            rewrite(pending.pop())

    access = site.urls(up_to=3 * PART_BYTES)
    with pytest.raises(UpdateError, match=f"{name} changed"):
        upload(tmp_path, access, site.key, num_examples=7, parallel=1, progress=change)
    assert site.keys() == []


def test_single_put_reports_progress_and_notices_a_change(site, tmp_path):
    save_shards(tmp_path, large_tensors(6 << 20))
    reported = []

    def change(done, size):
        reported.append(done < size)
        rewrite(tmp_path / LAST)

    with pytest.raises(UpdateError, match=f"{LAST} changed"):
        upload(tmp_path, site.urls(), site.key, num_examples=7, progress=change)
    assert (reported, site.keys()) == ([True], [])


def test_upload_holds_only_blocks_in_memory(site, tmp_path):
    save_shards(tmp_path, large_tensors(6 << 20))
    access = site.urls()
    reported = []
    tracemalloc.start()
    try:
        done = upload(
            tmp_path, access, site.key, num_examples=7, progress=lambda n, _: reported.append(n)
        )
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 3 << 20
    assert reported == [PART_BYTES, done.bytes]


@pytest.mark.skipif(sys.platform != "linux", reason="lists the descriptors in /proc")
def test_hundreds_of_shards_need_few_descriptors(site, tmp_path):
    save_shards(tmp_path, many_tensors(), files=300)
    counts = []

    def count_open_shards(*_):
        links = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
        counts.append(sum(link.startswith(str(tmp_path.resolve())) for link in links))

    upload(tmp_path, site.urls(), site.key, num_examples=7, progress=count_open_shards)
    count_open_shards()
    assert counts == [64, 0]
    np.testing.assert_equal(site.stored(), many_tensors())


@pytest.mark.parametrize("change", [rewrite, Path.unlink])
def test_change_of_a_closed_shard_is_noticed(tmp_path, change):
    save_shards(tmp_path, many_tensors(), files=70)
    with OpenFiles() as opened:
        content = as_one_file(*open_shards(tmp_path / INDEX_NAME, opened))
        content.check_unchanged()
        change(tmp_path / "model-00001-of-00070.safetensors")
        with pytest.raises(UpdateError, match=r"00001-of-00070\.safetensors changed"):
            content.check_unchanged()
