"""Chain, retry, skip and continue the rounds of a compressed series."""

import numpy as np
import pytest
from support.encoded_updates import encoded_update
from support.memory_store import MemoryStore
from support.resumed_series import FROM_SECOND, STRICT, keep_records, manifest, run
from support.round_kit import keys_under
from support.series_kit import POINTER, pointer
from support.sweeps import soak

from gradsharding._tools.verification.verify import verify
from gradsharding.errors import ResourceError

MEAN = {
    "aggregation": {"invalidUpdatePolicy": "Fail"},
    "output": {"bucket": "federation", "key": "digits/{round}/model.safetensors"},
}
MEAN_STATE = "digits/{}/model.safetensors.state/residual.safetensors".format
model = "digits/{}/model.safetensors".format


def values(seed):
    random = np.random.default_rng(seed)
    return {"bias": random.standard_normal(7, "f4"), "weight": random.standard_normal(5000, "f4")}


def send(bucket, *numbers, is_compressed=True):
    for number in numbers:
        for client in range(3):
            options = ({"weight": "int8"},) if is_compressed else (None, {})
            body = encoded_update(values(10 * number + client), *options)
            bucket.put(f"digits/{number}/updates/{client}.safetensors", body)


def spoil(bucket, number):
    update = values(0) | {"bias": np.full(7, np.nan, "f4")}
    bucket.put(f"digits/{number}/updates/1.safetensors", encoded_update(update, {"weight": "int8"}))


def state_before(bucket, number):
    found = manifest(bucket, number)["state_before"] or {}
    return {name: row["key"] for name, row in found.items()}


def assert_verified(bucket, *numbers):
    for number in numbers:
        assert verify(bucket, bucket, model(number)).difference is None


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        bucket.put("digits/0.safetensors", encoded_update(values(0), metadata={}))
        yield bucket


def test_residual_passes_over_a_skipped_round(bucket):
    send(bucket, 1, 2, 3)
    spoil(bucket, 2)
    end = run(bucket, compression="Int8", template=MEAN, onRoundFailure="Skip")
    assert end.progress.skipped == (2,)
    assert manifest(bucket, 3)["base"]["key"] == model(1)
    assert state_before(bucket, 1) == {}
    assert state_before(bucket, 3) == {"residual": MEAN_STATE(1)}
    assert not [key for key in keys_under(bucket, "digits/2/model") if key.endswith(".patch")]
    assert bucket.stat(MEAN_STATE(2)) is None
    assert (pointer(bucket).compression, pointer(bucket).content) == ("Int8", "Weights")
    assert_verified(bucket, 1, 3)


def test_failed_round_runs_again_from_the_same_state(bucket):
    send(bucket, 1, 2)
    spoil(bucket, 2)
    changes = {"compression": "Int4", "template": STRICT, "rounds": 2}
    assert run(bucket, **changes).failure.round == 2
    send(bucket, 2)
    end = run(bucket, **changes, onRoundFailure="Retry", retries=1)
    assert [(one.round, one.succeeded) for one in end.rounds] == [(2, True)]
    assert state_before(bucket, 2)["residual"] == "digits/1/state/residual.safetensors"
    assert_verified(bucket, 2)


@pytest.mark.parametrize(
    ("old", "new", "template", "kept"),
    [
        (None, "Int8", STRICT, {"momentum", "variance"}),
        ("Int8", None, STRICT, {"momentum", "variance"}),
        ("Int8", "Int4", STRICT, {"momentum", "variance", "residual"}),
        soak("Int1", "Int4", STRICT, {"momentum", "variance"}),
        soak("Int4", "Int1", STRICT, {"momentum", "variance"}),
        soak("Int1", "Int4", MEAN, set()),
        soak("Int4", "Int1", MEAN, set()),
        soak(None, "Int8", MEAN, set()),
        soak("Int4", "Int8", MEAN, {"residual"}),
    ],
)
def test_continued_series_changes_compression(bucket, old, new, template, kept):
    send(bucket, 1, 2, is_compressed=old is not None)
    run(bucket, rounds=2, compression=old, template=template)
    send(bucket, 3, 4, is_compressed=new is not None)
    end = run(bucket, rounds=2, compression=new, template=template, **FROM_SECOND)
    assert (end.progress.succeeded, pointer(bucket).compression) == (2, new)
    assert state_before(bucket, 3).keys() == kept
    assert ("residual" in state_before(bucket, 4)) == (new in ("Int8", "Int4"))
    assert_verified(bucket, 3, 4)


@pytest.mark.parametrize("has_records", [True, False])
@pytest.mark.parametrize(("old", "new"), [(None, "Int8"), ("Int8", None), ("Int8", "Int4")])
def test_compression_is_immutable(bucket, has_records, old, new):
    send(bucket, 1, is_compressed=old is not None)
    run(bucket, rounds=1, compression=old)
    keep_records(bucket, has_records)
    before = bucket.get(POINTER)
    with pytest.raises(ResourceError, match=r"spec\.compression"):
        run(bucket, compression=new)
    assert bucket.get(POINTER) == before


def test_record_of_uncompressed_series_has_no_new_field(bucket):
    send(bucket, 1, is_compressed=False)
    run(bucket, rounds=1)
    assert b"compression" not in bucket.get(f"{model(1)}.series.json")


@pytest.mark.parametrize("compression", ["Int8", soak("Int1")])
def test_retention_deletes_patches_and_residuals(bucket, compression):
    send(bucket, 1, 2, 3)
    run(bucket, compression=compression, template=MEAN, retention={"rounds": 2})
    large = [key for key in keys_under(bucket, "digits/") if not key.endswith(".json")]
    assert not [key for key in large if key.startswith("digits/1/")]
    assert {model(2), f"{model(2)}.patch"} <= set(large)
    assert (MEAN_STATE(2) in large) == (compression == "Int8")
    assert_verified(bucket, 3)
