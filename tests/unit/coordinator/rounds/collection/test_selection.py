"""Rounds with explicit weights, weight caps and tensor selection."""

import io
import json
import re

import numpy as np
import pytest
from support.round_kit import (
    OUTPUT,
    PREFIX,
    SMALL,
    assert_mean,
    document,
    make_round,
    output_tensors,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.rounds.checks.compatibility import NOT_NAMED, SAME_NAME
from gradsharding._tools.plans.preview import preview
from gradsharding._tools.verification.verify import verify
from gradsharding.cli.ui.preview import rows
from gradsharding.errors import RoundFailed


def go(bucket, platform, **changes):
    return run(make_round(bucket, wait=False, spec=spec(**changes)), platform)


def npy(array):
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def explicit(share=None, **weights):
    found = {"weighting": "Explicit", "weights": weights}
    return found if share is None else found | {"maxWeightShare": share}


def test_explicit_weights_match_by_name(bucket, platform):
    updates = [tensors(i) for i in range(3)]
    for name, values in zip("abc", updates, strict=True):
        upload(bucket, f"{name}.safetensors", values, examples=1000)
    finished = go(bucket, platform, aggregation=explicit(a=7, b=2, nobody=5))
    assert finished.succeeded
    assert_mean(bucket, [(updates[0], 7), (updates[1], 2)])
    (row,) = document(bucket)["rejected"]
    assert row["key"] == f"{PREFIX}c.safetensors"
    assert row["reason"] == NOT_NAMED
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_explicit_weight_name_may_contain_folders(bucket, platform):
    for i in range(2):
        upload(bucket, f"site/{i}.safetensors", tensors(i))
    weights = explicit(**{"site/0": 1, "site/1": 3})
    assert go(bucket, platform, aggregation=weights).succeeded
    assert_mean(bucket, [(tensors(0), 1), (tensors(1), 3)])


def test_max_weight_share_caps_weights(bucket, platform):
    updates = [(tensors(0), 1000), (tensors(1), 10), (tensors(2), 20)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    assert go(bucket, platform, aggregation={"maxWeightShare": 0.5}).succeeded
    assert_mean(bucket, [(tensors(0), 30), *updates[1:]])
    rows = document(bucket)["participants"]
    assert [(row["weight"], row.get("own_weight")) for row in rows] == [
        (30, 1000),
        (10, None),
        (20, None),
    ]
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_new_revision_recaps_original_weights(bucket, platform):
    """Without the third update, the first may weigh no more than the second."""
    updates = [tensors(i) for i in range(3)]
    updates[2]["layer.weight"].flat[5] = np.nan
    for i, (values, examples) in enumerate(zip(updates, (1000, 10, 20), strict=True)):
        upload(bucket, f"{i}.safetensors", values, examples)
    assert go(bucket, platform, aggregation={"maxWeightShare": 0.5}).succeeded
    assert_mean(bucket, [(updates[0], 10), (updates[1], 10)])
    assert document(bucket)["plan"]["revision"] == 2
    assert document(bucket)["participants"][0]["own_weight"] == 1000


def test_too_few_updates_for_share_reports_minimum(bucket, platform):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    finished = go(bucket, platform, aggregation={"maxWeightShare": 0.34})
    assert finished.reason == "QuorumNotMet"
    assert re.search(r"maxWeightShare.*0\.34.*\b3\b.*\b2\b.*0\.5", finished.message)


@pytest.mark.parametrize("shards", [1, 3])
def test_unselected_tensors_may_differ_or_be_missing(bucket, platform, shards):
    updates = [tensors(i) for i in range(3)]
    kept = [dict(values) for values in updates]
    updates[0]["head.weight"] = np.full((3, 4), np.nan, np.float32)
    updates[1]["head.weight"] = np.zeros((2,), np.int8)
    updates[2]["head.extra"] = np.zeros(5, np.float64)
    for i, values in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values)
    wanted = {"exclude": ["head.*"]}
    assert go(bucket, platform, updates_tensors=wanted, function_shards=shards).succeeded
    assert_mean(bucket, [(values, 10) for values in kept])
    assert document(bucket)["tensors"] == wanted
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_includes_come_before_excludes(bucket, platform):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    wanted = {"include": ["layer.*", "steps"], "exclude": ["*.bias"]}
    assert go(bucket, platform, updates_tensors=wanted).succeeded
    assert sorted(output_tensors(bucket)) == ["layer.weight", "steps"]
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_rejects_selection_of_no_tensors(bucket, platform):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    finished = go(bucket, platform, updates_tensors={"include": ["Layer.*"]})
    assert finished.reason == "QuorumNotMet"
    assert re.search("spec.updates.tensors.*no tensor", finished.message)


def test_rejects_selection_of_only_empty_tensors(bucket, platform):
    """A ZeRO-3 model saved without gathering its parameters looks like this."""
    for i in range(2):
        values = tensors(i)
        values["layer.lost"] = np.zeros((0,), np.float32)
        upload(bucket, f"{i}.safetensors", values)
    finished = go(bucket, platform, updates_tensors={"include": ["layer.lost"]})
    assert finished.reason == "QuorumNotMet"
    assert re.search("spec.updates.tensors.*empty", finished.message)


@pytest.mark.parametrize(
    "change",
    [
        {"max_weight_share": 0.6},
        {"max_weight_share": 0.4},
        {"max_weight_share": None},
        {"max_weight_share": "0.5"},
        {"max_weight_share": 0},
        {"max_weight_share": True},
        {"own_weight": 25},
        {"own_weight": "1000"},
    ],
    ids=str,
)
def test_verify_rejects_weights_inconsistent_with_share(bucket, platform, change):
    for i, examples in enumerate((1000, 10, 20)):
        upload(bucket, f"{i}.safetensors", tensors(i), examples)
    assert go(bucket, platform, aggregation={"maxWeightShare": 0.5}).succeeded
    stored = document(bucket)
    assert stored["max_weight_share"] == 0.5
    (stored["participants"][0] if "own_weight" in change else stored).update(change)
    bucket.put(OUTPUT + ".manifest.json", json.dumps(stored).encode())
    with pytest.raises(RoundFailed) as caught:
        verify(bucket, bucket, OUTPUT)
    assert caught.value.reason == "ManifestUnreadable"


def test_updates_with_same_name_are_both_rejected(bucket, platform):
    """The weight is ambiguous, and would otherwise count twice."""
    upload(bucket, "a.safetensors", tensors(0))
    upload(bucket, "b.safetensors", tensors(1))
    bucket.put(f"{PREFIX}a.npy", npy(np.zeros(4, np.float32)))
    assert go(bucket, platform, updates_minCount=1, aggregation=explicit(a=7, b=2)).succeeded
    assert_mean(bucket, [(tensors(1), 2)])
    assert {row["key"]: row["reason"] for row in document(bucket)["rejected"]} == dict.fromkeys(
        (f"{PREFIX}a.npy", f"{PREFIX}a.safetensors"),
        SAME_NAME,
    )


def test_plan_reports_capped_weights(bucket):
    for i, examples in enumerate((1000, 10, 20)):
        upload(bucket, f"{i}.safetensors", tensors(i), examples)
    found = preview(spec(aggregation={"maxWeightShare": 0.5}), bucket, bucket, tuning=SMALL)
    assert found["updates"]["participants"] == [
        {"key": f"{PREFIX}0.safetensors", "weight": 30, "own_weight": 1000},
        {"key": f"{PREFIX}1.safetensors", "weight": 10},
        {"key": f"{PREFIX}2.safetensors", "weight": 20},
    ]
    shown = list(rows(found))
    at = shown.index(("capped", "1"))
    assert re.match(rf"{PREFIX}0\.safetensors(?=.*\b30\b)(?=.*\b1000\b)", shown[at + 1][1])


def test_plan_reports_unused_weights_and_selection(bucket):
    for name in "ab":
        upload(bucket, f"{name}.safetensors", tensors(1))
    bucket.put(f"{PREFIX}c.safetensors", b"no header")
    asked = explicit(a=1, b=2, c=3, d=4, **{"b.safetensors": 5})
    selected = {"include": ["layer.*"], "exclude": ["*.bias"]}
    found = preview(spec(aggregation=asked, updates_tensors=selected), bucket, bucket, tuning=SMALL)
    assert found["updates"]["unused_weights"] == ["b.safetensors", "d"]
    assert (found["selected"], found["tensors"]) == (selected, 1)
    shown = dict(rows(found))
    assert "'b.safetensors', 'd'" in shown.values()
    assert shown["tensors"] == "include 'layer.*'; exclude '*.bias'"


def test_verify_rejects_output_missing_selected_tensor(bucket, platform):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    assert go(bucket, platform, updates_tensors={"exclude": ["steps", "*.bias"]}).succeeded
    stored = document(bucket)
    stored["tensors"] = {"exclude": ["steps"]}
    bucket.put(OUTPUT + ".manifest.json", json.dumps(stored).encode())
    with pytest.raises(RoundFailed, match=r"0\.safetensors") as caught:
        verify(bucket, bucket, OUTPUT)
    assert caught.value.reason == "UpdateUnreadable"


@pytest.mark.parametrize("tensors_", [[], {}, {"include": "a*"}, {"include": [1]}, {"all": ["a"]}])
def test_verify_rejects_malformed_selection(bucket, platform, tensors_):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    assert go(bucket, platform).succeeded
    stored = document(bucket) | {"tensors": tensors_}
    bucket.put(OUTPUT + ".manifest.json", json.dumps(stored).encode())
    with pytest.raises(RoundFailed) as caught:
        verify(bucket, bucket, OUTPUT)
    assert caught.value.reason == "ManifestUnreadable"


def test_verify_rejects_manifest_without_selection(bucket, platform):
    for i in range(2):
        upload(bucket, f"{i}.safetensors", tensors(i))
    assert go(bucket, platform, updates_tensors={"exclude": ["steps"]}).succeeded
    stored = document(bucket)
    del stored["tensors"]
    bucket.put(OUTPUT + ".manifest.json", json.dumps(stored).encode())
    with pytest.raises(RoundFailed, match=r"0\.safetensors") as caught:
        verify(bucket, bucket, OUTPUT)
    assert caught.value.reason == "UpdateUnreadable"
