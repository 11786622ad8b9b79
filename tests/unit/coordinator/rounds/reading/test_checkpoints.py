"""Multi-file updates: an index makes its folder one update."""

import json
import re

import numpy as np
import pytest
import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import (
    OUTPUT,
    PREFIX,
    assert_mean,
    checkpoint,
    document,
    every_cut,
    make_round,
    run,
    spec,
    tensors,
    upload,
    upload_checkpoint,
)

from gradsharding._coordinator.rounds.collection.collect import Collector, CollectorLimits
from gradsharding._coordinator.rounds.reading.candidates import NOT_ALONE
from gradsharding._tools.verification.verify import verify
from gradsharding.formats.names import INDEX_NAME

KEY = f"{PREFIX}a/{INDEX_NAME}"
FIRST = "model-00001-of-00003.safetensors"


def go(bucket, platform, uid="uid-1", tuning=None, **changes):
    tuned = {"tuning": tuning} if tuning else {}
    return run(make_round(bucket, uid, wait=False, spec=spec(**changes), **tuned), platform)


def collected(bucket, **options):
    return Collector(bucket, PREFIX, "NumExamples", limits=CollectorLimits(**options)).collect()


def reasons(found):
    return {row.key.removeprefix(PREFIX): row.reason for row in found.rejected}


def test_index_in_shared_folder_is_rejected(bucket):
    """Only the index is rejected. The single files next to it remain updates."""
    index = "model.safetensors.index.json"
    bucket.put(PREFIX + index, checkpoint(tensors(0), files=1)[index])
    upload(bucket, "model-00001-of-00001.safetensors", tensors(0))
    upload(bucket, "a.safetensors", tensors(1))
    found = collected(bucket)
    names = [one.update.key.removeprefix(PREFIX) for one in found.accepted]
    assert names == ["a.safetensors", "model-00001-of-00001.safetensors"]
    assert [one.key for one in found.rejected] == [PREFIX + index]


def test_single_file_with_index_is_one_update(bucket, platform):
    """A split output of single-file updates has this form."""
    for folder, seed, examples in (("a", 0, 7), ("b", 1, 2)):
        for name, body in checkpoint(tensors(seed), examples, files=1).items():
            bucket.put(f"{PREFIX}{folder}/{name}", body)
    found = collected(bucket)
    assert [one.update.key for one in found.accepted] == [KEY, KEY.replace("/a/", "/b/")]
    assert found.rejected == ()
    assert go(bucket, platform).succeeded
    assert_mean(bucket, [(tensors(0), 7), (tensors(1), 2)])


def test_checkpoint_and_single_file_are_averaged_together(bucket, platform):
    upload_checkpoint(bucket, "a", tensors(0), 7)
    bucket.put(f"{PREFIX}a/config.json", b"{}")
    upload(bucket, "b.safetensors", tensors(1), 2)
    assert go(bucket, platform).succeeded
    assert_mean(bucket, [(tensors(0), 7), (tensors(1), 2)])
    assert verify(bucket, bucket, OUTPUT).difference is None
    manifest = document(bucket)
    first, second = manifest["participants"]
    assert first["key"] == KEY
    assert [file["etag"] for file in first["files"]] == [
        bucket.stat(file["key"]).etag for file in first["files"]
    ]
    assert len(first["files"]) == 3
    assert "files" not in second
    assert manifest["ignored"] == {".json": 1}


def test_result_is_independent_of_partitioning(bucket):
    updates = [(tensors(i, 30_000), i + 1) for i in range(3)]
    for i, (values, examples) in enumerate(updates):
        upload_checkpoint(bucket, f"{i}", values, examples)
    for name, changes, tuning in every_cut():
        changes["output_key"] = f"{name}.safetensors"
        assert go(bucket, InlinePlatform(bucket.origin), name, tuning, **changes).succeeded
        assert_mean(bucket, updates, changes["output_key"])


def test_tensor_selection_across_files(bucket, platform):
    """One of the files contains no selected tensor."""
    for i in range(2):
        upload_checkpoint(bucket, f"{i}", tensors(i))
    assert go(bucket, platform, updates_tensors={"exclude": ["layer.bias"]}).succeeded
    kept = [
        ({name: value for name, value in tensors(i).items() if name != "layer.bias"}, 10)
        for i in range(2)
    ]
    assert_mean(bucket, kept)
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_checkpoint_is_accepted_once_index_exists(bucket):
    collector = Collector(bucket, PREFIX, "NumExamples")
    for name, body in checkpoint(tensors(0)).items():
        found = collector.collect()
        assert not found.accepted
        assert all(INDEX_NAME in reason for reason in reasons(found).values())
        bucket.put(f"{PREFIX}a/{name}", body)
    found = collector.collect()
    assert (found.found, len(found.accepted), found.rejected) == (1, 1, ())


def test_file_uploaded_after_index_completes_checkpoint(bucket):
    collector = Collector(bucket, PREFIX, "NumExamples")
    saved = checkpoint(tensors(0))
    for name in reversed(saved):
        assert not collector.collect().accepted
        bucket.put(f"{PREFIX}a/{name}", saved[name])
    assert len(collector.collect().accepted) == 1


@pytest.mark.parametrize("how", ["changed", "removed"])
def test_change_of_one_file_is_detected(bucket, how):
    collector = Collector(bucket, PREFIX, "NumExamples")
    upload_checkpoint(bucket, "a", tensors(0))
    (before,) = collector.collect().accepted
    if how == "changed":
        bucket.put(f"{PREFIX}a/{FIRST}", checkpoint(tensors(1))[FIRST])
        (after,) = collector.collect().accepted
        assert after.update.etag != before.update.etag
    else:
        bucket.delete([f"{PREFIX}a/{FIRST}"])
        reason = reasons(collector.collect())[f"a/{INDEX_NAME}"]
        assert FIRST in reason
        assert "missing" in reason


def test_model_saved_twice_counts_once(bucket):
    upload_checkpoint(bucket, "a", tensors(0))
    upload(bucket, "a/model.safetensors", tensors(0))
    found = collected(bucket)
    assert [one.update.key for one in found.accepted] == [f"{PREFIX}a/model.safetensors"]
    assert reasons(found) == {f"a/{INDEX_NAME}": NOT_ALONE}


def changed_index(saved, **changes):
    index = json.loads(saved[INDEX_NAME]) | changes
    return saved | {INDEX_NAME: json.dumps(index).encode()}


def test_rejects_index_that_contradicts_files(bucket):
    saved = checkpoint(tensors(0))
    weight_map = json.loads(saved[INDEX_NAME])["weight_map"]
    swapped = dict(zip(weight_map, reversed(weight_map.values()), strict=True))
    for name, body in changed_index(saved, weight_map=swapped).items():
        bucket.put(f"{PREFIX}a/{name}", body)
    reason = reasons(collected(bucket))[f"a/{INDEX_NAME}"]
    assert FIRST in reason
    assert "disagree" in reason


@pytest.mark.parametrize(
    ("in_index", "in_files", "weight", "reason"),
    [
        ({"num_examples": 5}, {}, 5, ""),
        ({"num_examples": "5"}, {}, 5, ""),
        ({}, {"num_examples": "6"}, 6, ""),
        (None, {"num_examples": "6"}, 6, ""),
        ({"num_examples": 5}, {"num_examples": "6"}, None, "conflicting num_examples"),
        ({"num_examples": True}, {}, None, "num_examples is missing"),
        ({}, {}, None, "num_examples is missing"),
    ],
)
def test_num_examples_from_index_or_files(bucket, in_index, in_files, weight, reason):
    saved = changed_index(checkpoint(tensors(0)), metadata=in_index)
    for name, body in saved.items():
        if name != INDEX_NAME:
            body = safetensors.numpy.save(safetensors.numpy.load(body), in_files or None)
        bucket.put(f"{PREFIX}a/{name}", body)
    found = collected(bucket)
    assert [one.weight for one in found.accepted] == ([weight] if weight else [])
    assert reason in reasons(found).get(f"a/{INDEX_NAME}", "")


def test_header_limit_applies_to_all_files_together(bucket):
    upload_checkpoint(bucket, "a", tensors(0))
    assert len(collected(bucket, header_limit=900).accepted) == 1
    assert "limit" in reasons(collected(bucket, header_limit=300))[f"a/{INDEX_NAME}"]


def test_rejection_names_the_shared_limit_and_not_its_remainder(bucket):
    files = {"v": "model-00001-of-00002.safetensors", "w": "model-00002-of-00002.safetensors"}
    for tensor, name in files.items():
        body = safetensors.numpy.save({tensor: np.ones(1, np.float32)}, {"note": "x" * 1000})
        bucket.put(f"{PREFIX}a/{name}", body)
    index = json.dumps({"weight_map": files}).encode()
    room_for_one_header = 1500
    bucket.put(f"{PREFIX}a/{INDEX_NAME}", index.ljust((16 << 20) - room_for_one_header))
    reason = reasons(collected(bucket))[f"a/{INDEX_NAME}"]
    assert "16 MiB" in reason
    assert "2 tensors" in reason
    assert files["w"] in reason


def test_explicit_weights_use_folder_name(bucket, platform):
    upload_checkpoint(bucket, "site/a", tensors(0))
    upload_checkpoint(bucket, "b", tensors(1))
    weighted = {"weighting": "Explicit", "weights": {"site/a": 1, "b": 3}}
    assert go(bucket, platform, aggregation=weighted).succeeded
    assert_mean(bucket, [(tensors(1), 3), (tensors(0), 1)])


def test_a_pinned_version_survives_an_overwrite():
    with MemoryStore(min_part=4096, versioned=True) as store:
        bucket = store.bucket("federation")
        for i in range(2):
            upload_checkpoint(bucket, f"{i}", tensors(i))

        def meddle(_task, _number):
            bucket.put(f"{PREFIX}1/{FIRST}", b"other")

        assert go(bucket, InlinePlatform(bucket.origin, meddle)).succeeded
        assert_mean(bucket, [(tensors(0), 10), (tensors(1), 10)])
        assert document(bucket)["excluded"] == []
        assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize("how", ["removed", "overwritten"])
def test_losing_one_file_excludes_whole_update(bucket, how):
    for i in range(3):
        upload_checkpoint(bucket, f"{i}", tensors(i))
    key = f"{PREFIX}1/{FIRST}"

    def go_away(_task, number):
        if number == 1:
            if how == "removed":
                bucket.delete([key])
            else:
                bucket.put(key, checkpoint(tensors(5))[FIRST])

    assert go(bucket, InlinePlatform(bucket.origin, go_away)).succeeded
    assert_mean(bucket, [(tensors(0), 10), (tensors(2), 10)])
    (row,) = document(bucket)["excluded"]
    assert row["key"] == f"{PREFIX}1/{INDEX_NAME}"
    assert how in row["reason"]


def test_rerun_detects_changed_file(bucket, platform):
    for i in range(2):
        upload_checkpoint(bucket, f"{i}", tensors(i))
    bucket.put(f"{PREFIX}1/model-00001-of-00002.safetensors", b"which the index does not name")
    assert go(bucket, platform).succeeded
    assert go(bucket, platform, "uid-2").reason == "AlreadyCommitted"
    bucket.put(f"{PREFIX}1/{FIRST}", checkpoint(tensors(5))[FIRST])
    again = go(bucket, platform, "uid-3")
    assert again.reason == "OutputExists"
    assert f"{PREFIX}1/{INDEX_NAME}" in again.message


def test_bad_value_is_located_in_its_file(bucket, platform):
    values = tensors(1)
    values["layer.bias"][3] = np.nan
    for i, update in enumerate((tensors(0), values, tensors(2))):
        upload_checkpoint(bucket, f"{i}", update)
    assert go(bucket, platform).succeeded
    (row,) = document(bucket)["excluded"]
    assert re.search(r"not finite.*'layer.bias'.*byte 12\b", row["reason"])
