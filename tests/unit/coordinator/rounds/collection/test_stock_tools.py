"""Updates that sites write and upload without our package."""

import json
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support import role_models
from support.round_kit import (
    OUTPUT,
    PREFIX,
    document,
    make_round,
    output_tensors,
    run,
    spec,
    upload,
)

from gradsharding._coordinator.rounds.collection.collect import Collector, closing_count
from gradsharding._tools.verification.verify import verify
from gradsharding.api.members import Member
from gradsharding.errors.reason import Reason

MODEL = "models/6.safetensors"
DOWNLOADED = {"gradsharding.plan": "round-6", "gradsharding.num_examples": "400"}
COUNTED = {"num_examples": "100"}


def put(bucket, name, metadata, on_object=None, **tensors):
    body = safetensors.numpy.save({"w": np.ones(4, "f4"), **tensors}, metadata)
    bucket.put(f"{PREFIX}{name}.safetensors", body, metadata=on_object or {})


def collect(bucket, members=None, **changes):
    bucket.put(MODEL, safetensors.numpy.save({"w": np.ones(4, "f4")}, DOWNLOADED))
    settings = spec(updates_model={"key": MODEL}, **changes)
    return Collector.of(bucket, settings).collect(members=members)


@pytest.mark.parametrize("name", ["north", "north/model"], ids=["file", "work folder"])
def test_site_does_not_inherit_the_total_of_its_download(bucket, name):
    put(bucket, name, DOWNLOADED)
    (rejection,) = collect(bucket).rejected
    assert "'400' is the total of all sites" in rejection.reason


@pytest.mark.parametrize(
    ("metadata", "on_object", "weight"),
    [
        (DOWNLOADED | COUNTED, None, 100),
        (DOWNLOADED, {"num-examples": "100"}, 100),
        (DOWNLOADED | {"gradsharding.plan": "a-group"}, None, 400),
    ],
    ids=["own count in the file", "own count on the object", "hierarchy"],
)
def test_output_with_a_count_of_its_own_is_accepted(bucket, metadata, on_object, weight):
    put(bucket, "north", metadata, on_object)
    (accepted,) = collect(bucket).accepted
    assert accepted.weight == weight


@pytest.mark.parametrize(
    ("earlier", "accepted"), [(["north"], ["north"]), (["north", "south"], [])]
)
def test_total_counts_only_for_the_site_that_made_the_model_alone(
    bucket, platform, earlier, accepted
):
    for name in earlier:
        upload(bucket, f"{name}.safetensors", {"w": np.ones(4, "f4")}, 100, prefix="9/")
    first = spec(updates_prefix="9/", updates_minCount=1, updates_maxCount=len(earlier))
    assert run(make_round(bucket, spec=first), platform).succeeded
    for name in ("north", "south"):
        bucket.put(f"10/{name}.safetensors", bucket.get(OUTPUT))
    second = spec(updates_prefix="10/", updates_model={"key": OUTPUT}, output_key=MODEL)
    found = Collector.of(bucket, second).collect().accepted
    weights = {entry.update.key: entry.weight for entry in found}
    assert weights == {f"10/{name}.safetensors": 100 for name in accepted}


@pytest.mark.parametrize(
    ("metadata", "on_object"),
    [({"num_examples": "0"}, None), ({"num_examples": "0.0"}, None), (None, {"num-examples": "0"})],
)
def test_count_of_zero_sits_the_round_out(bucket, metadata, on_object):
    put(bucket, "north", COUNTED)
    put(bucket, "south", metadata, on_object)
    members = (Member("north"), Member("south"))
    collected = collect(bucket, members)
    assert not collected.faulty
    assert closing_count(replace(spec(updates_minCount=1), members=members), collected) == 1


def test_zero_that_contradicts_the_other_count_is_a_fault(bucket):
    put(bucket, "north", {"num_examples": "0"}, {"num-examples": "5"})
    assert "conflicting" in collect(bucket).faulty[0].reason


@pytest.mark.parametrize("metadata", [{"num_examples": "0"}, DOWNLOADED])
def test_uniform_weights_need_no_count(bucket, metadata):
    put(bucket, "north", metadata)
    assert len(collect(bucket, aggregation_weighting="Uniform").accepted) == 1


@pytest.mark.parametrize(
    ("magic", "named"), [(b"\x89HDF\r\n\x1a\n", "HDF5"), (b"PK\x03\x04\x14\0\0\0", "zip archive")]
)
def test_rejection_names_the_format(bucket, magic, named):
    bucket.put(f"{PREFIX}north.safetensors", magic + bytes(800))
    assert named in collect(bucket).rejected[0].reason


def aggregate(bucket, platform, name, rows, dtype="i8", **changes):
    for site, row in enumerate(rows):
        put(bucket, f"site-{site}", COUNTED, **{name: np.array(row, dtype)})
    settings = spec(updates_minCount=2, updates_maxCount=len(rows), **changes)
    return run(make_round(bucket, spec=settings), platform)


@pytest.mark.parametrize("name", ["classes_", "sparse.indices", "table/ids"])
def test_minority_with_other_identifiers_is_excluded(bucket, platform, name):
    assert aggregate(bucket, platform, name, [[0, 3], [0, 3], [0, 9]]).succeeded
    assert output_tensors(bucket)[name].tolist() == [0, 3]
    assert "has identifiers that differ" in json.dumps(document(bucket))
    verify(bucket, bucket, OUTPUT)


def test_next_round_compares_identifiers_too(bucket, platform):
    assert aggregate(bucket, platform, "ids", [[3], [3]]).succeeded
    following = {"updates_model": {"key": OUTPUT}, "output_key": MODEL}
    ended = aggregate(bucket, platform, "ids", [[3], [9]], **following)
    assert ended.reason is Reason.QUANTIZED_DISAGREES


def test_series_that_has_averaged_its_identifiers_goes_on(bucket, platform):
    model = {"w": np.ones(4, "f4"), "ids": np.array([6])}
    bucket.put(MODEL, safetensors.numpy.save(model, DOWNLOADED))
    assert aggregate(bucket, platform, "ids", [[3], [9]], updates_model={"key": MODEL}).succeeded
    following = {"updates_model": {"key": OUTPUT}, "output_key": "models/8.safetensors"}
    assert aggregate(bucket, platform, "ids", [[3], [9]], **following).succeeded


def test_round_with_noise_keeps_the_identifiers_of_the_base(bucket, platform):
    base = {"w": np.ones(4, "f4"), "ids": np.array([1])}
    bucket.put(role_models.BASE, safetensors.numpy.save(base))
    for site in range(7):
        put(bucket, f"site-{site}", COUNTED, ids=np.array([site]))
    role_models.aggregate(bucket, platform, **role_models.changes(**role_models.NOISE))
    assert output_tensors(bucket)["ids"].tolist() == [1]


def test_identifiers_without_a_majority_fail_the_round(bucket, platform):
    ended = aggregate(bucket, platform, "classes_", [[0, 3], [0, 9]])
    assert ended.reason is Reason.QUANTIZED_DISAGREES
    assert "identifiers cannot be averaged" in ended.message


@pytest.mark.parametrize(
    ("name", "dtype"), [("centroids", "i8"), ("ids.count", "i8"), ("bad_ids", "i8"), ("ids", "f4")]
)
def test_other_tensors_are_still_averaged(bucket, platform, name, dtype):
    assert aggregate(bucket, platform, name, [[2], [4]], dtype).succeeded
    assert output_tensors(bucket)[name].tolist() == [3]
