"""Copying a model's configuration files next to the output."""

import re
import threading

import pytest
from support.round_kit import OUTPUT, document, keys_under, make_round, run, spec, tensors, upload

from gradsharding._coordinator.rounds.collection.config_files import (
    MAX_BYTES,
    MAX_FILES,
    MAX_SMALL_BYTES,
    config_files,
    config_warnings,
    copy_config,
)
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding.errors import StoreRefused

NAMES = ["config.json", "merges.txt", "tokenizer.json"]


def fill(bucket):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    for name in (
        *NAMES,
        "model.safetensors",
        "model.safetensors.index.json",
        "checkpoint-5/config.json",
    ):
        bucket.put(f"base/{name}", name.encode())


def go(bucket, platform, uid="uid-1", **changes):
    wanted = spec(output_configFrom="base/", **changes)
    return run(make_round(bucket, uid, wait=False, spec=wanted), platform)


def beside(bucket):
    return [key for key in keys_under(bucket, "round/") if "/updates/" not in key]


def test_config_is_copied_before_manifest(bucket, platform):
    fill(bucket)
    bucket.put("round/merges.txt", b"mine")
    put = bucket.put

    def putting(key, body):
        if key.endswith(".manifest.json"):
            assert bucket.get("round/config.json") == b"config.json"
        put(key, body)

    bucket.put = putting
    assert go(bucket, platform).succeeded
    assert beside(bucket) == sorted(
        [*(f"round/{n}" for n in NAMES), OUTPUT, OUTPUT + ".manifest.json"]
    )
    assert bucket.get("round/merges.txt") == b"mine"
    assert document(bucket)["config"] == NAMES
    assert "warnings" not in document(bucket)


def test_small_files_are_copied_together_and_large_ones_in_turn(bucket):
    large = ["tokenizer.json", "vocab.json"]
    small = ["config.json", "merges.txt"]
    for name in large:
        bucket.put(f"base/{name}", bytes(MAX_SMALL_BYTES + 1))
    for name in small:
        bucket.put(f"base/{name}", b"{}")
    first_wave = threading.Barrier(len(small) + 1, timeout=60)
    large_requests = []

    def before(operation, key):
        name = key.rpartition("/")[2]
        if name in large:
            large_requests.append(name)
        is_first_large = name in large and len(large_requests) == 1
        if is_first_large or (name in small and operation == "stat"):
            first_wave.wait()

    bucket.store.before = before
    names, warnings = copy_config(bucket, spec(output_configFrom="base/"))
    assert names == small + large
    assert warnings == ()
    assert large_requests[:3] == [large_requests[0]] * 3


def test_missing_config_fails_before_planning(bucket, platform):
    fill(bucket)
    bucket.delete(["base/config.json"])
    finished = go(bucket, platform)
    assert finished.reason == "BaseUnusable"
    assert "federation/base/" in finished.message
    assert "adapter_config.json" in finished.message
    assert finished.document["plan"] is None
    assert all(key.endswith("outcome.json") for key in beside(bucket))


@pytest.mark.parametrize("name", ["adapter_config.json", "modules.json", "model_index.json"])
def test_other_entry_points_are_accepted(bucket, name):
    bucket.put(f"base/{name}", b"{}")
    assert config_files(bucket, spec(output_configFrom="base/")) == [name]


def left_out(bucket):
    (warning,) = document(bucket)["warnings"]
    assert warning["code"] == "ConfigLeftOut"
    return warning["message"]


def test_subfolders_are_copied_and_omissions_named(bucket, platform):
    fill(bucket)
    nested = ["1_Pooling/config.json", "additional_chat_templates/tools.jinja", "source.spm"]
    needed = ["2_Dense/model.safetensors", "modeling_x.py", "spiece.pkl", "a/b/c/d/e.json"]
    unrelated = [
        "._config.json",
        "1_Pooling/._config.json",
        ".cache/huggingface/x.json",
        "README.md",
        "training_args.bin",
        "pytorch_model.bin",
        "runs/today/events.out.tfevents.1.host",
        "earlier/config.json",
        "earlier/model.safetensors.manifest.json",
        "next/model.safetensors.round/uid/1/plan.json",
    ]
    for name in (*nested, *needed, *unrelated):
        bucket.put(f"base/{name}", name.encode())
    assert go(bucket, platform).succeeded
    assert document(bucket)["config"] == sorted([*NAMES, *nested])
    assert [bucket.get(f"round/{name}").decode() for name in nested] == nested
    assert sorted(re.findall(r"'([^' ]+)'", left_out(bucket))) == sorted(needed)


def test_folders_of_a_series_are_not_copied(bucket):
    for name in ("config.json", "1_Pooling/config.json", "updates/1/a/config.json", "out/1/a.json"):
        bucket.put(f"job/{name}", b"{}")
    second = spec(
        output_configFrom="job/",
        output_key="job/out/2/model.safetensors",
        updates_prefix="job/updates/2/",
    )
    assert config_files(bucket, second) == ["1_Pooling/config.json", "config.json"]
    assert config_warnings(bucket, second) == ()


def test_limits_keep_top_level_files(bucket):
    bucket.put("base/config.json", b"{}")
    bucket.put("base/tokenizer.json", bytes(MAX_BYTES + 1))
    for number in range(MAX_FILES):
        bucket.put(f"base/a/{number:03}.json", b"{}")
    wanted = spec(output_configFrom="base/")
    names = config_files(bucket, wanted)
    assert (len(names), names[-1]) == (MAX_FILES, "config.json")
    (warning,) = config_warnings(bucket, wanted)
    assert re.findall(r"'([^' ]+)'", warning.message) == ["tokenizer.json", "a/499.json"]


def test_missing_config_fails_before_updates_arrive(bucket):
    bucket.put("base/tokenizer.json", b"{}")
    waits = make_round(bucket, "uid-1", spec=spec(output_configFrom="base/"))
    waits.reconcile(Calls())
    finished = waits.reconcile(Calls()).finished
    assert finished.reason == "BaseUnusable"


def test_config_deleted_during_collection_does_not_fail_round(bucket):
    bucket.put("base/config.json", b"{}")
    waits = make_round(bucket, "uid-1", spec=spec(output_configFrom="base/"))
    assert waits.reconcile(Calls()).phase is RoundPhase.COLLECTING
    bucket.delete(["base/config.json"])
    assert waits.reconcile(Calls()).phase is RoundPhase.COLLECTING


def test_config_deleted_before_commit_is_skipped(bucket, platform):
    fill(bucket)
    complete = bucket.complete_upload

    def completing(*arguments):
        bucket.delete(["base/config.json"])
        return complete(*arguments)

    bucket.complete_upload = completing
    assert go(bucket, platform).succeeded
    assert "config" not in document(bucket)
    assert "configFrom" in left_out(bucket)


@pytest.mark.parametrize("there", [[], ["config.json"]])
def test_denied_config_copy_still_commits(bucket, platform, there):
    fill(bucket)
    for name in there:
        bucket.put(f"round/{name}", b"mine")
    put_new = bucket.put_new

    def putting(key, body):
        if not key.startswith(OUTPUT):
            raise StoreRefused("no s3:PutObject", "AccessDenied")
        return put_new(key, body)

    bucket.put_new = putting
    assert go(bucket, platform).succeeded
    assert document(bucket).get("config", []) == there
    assert [name for name in NAMES if repr(name) not in left_out(bucket)] == there
