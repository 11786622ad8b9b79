"""Identical quantized tensors pass through, and updates with other ones are excluded."""

import numpy as np
import pytest
from support.role_kit import (
    CLIENTS,
    CLIPPING,
    CUTS,
    FLOAT_METHODS,
    QUANTIZED,
    aggregate,
    bits,
    fill,
    load,
    model,
    one_part_per_call,
    run_round,
)
from support.round_kit import PREFIX, upload, upload_checkpoint
from support.soak_cases import soak_except
from support.split_rounds import loaded
from support.sweeps import soak

from gradsharding.errors.reason import Reason


def models(count=CLIENTS, *changes):
    """Return the updates, with a different element for each (client, tensor, index)."""
    updates = [model(seed) for seed in range(count)]
    for client, name, index in changes:
        updates[client][name][index] = 0x87
    return updates


def excluded(finished):
    """Map the numbers of the excluded clients to their reasons."""
    return {
        int(row["key"].removeprefix(PREFIX)[0]): row["reason"]
        for row in finished.document["excluded"]
    }


@pytest.mark.parametrize(
    "method", soak_except(FLOAT_METHODS, "FedAvg", "FedMedian", "Krum", "FedAdam")
)
def test_differing_updates_are_excluded(bucket, method):
    fill(bucket, models(CLIENTS, (0, "e.weight", slice(None)), (4, "c.scales", 32)))
    reasons = excluded(run_round(bucket, "out", method))
    assert reasons.keys() == {0, 4}
    assert "'e.weight'" in reasons[0]
    assert "'c.scales'" in reasons[4]
    found = load(bucket, "out")
    assert (found["e.weight"] == 0x77).all()
    for client in reasons:
        bucket.delete(f"{PREFIX}{client}.safetensors")
    assert bits(found) == bits(aggregate(bucket, "rest", method))


@pytest.mark.parametrize("method", ["FedAvg", "FedMedian", "Krum"])
def test_round_without_majority_fails(bucket, method):
    fill(bucket, models(4, (1, "e.weight", 9), (2, "e.weight", 9)))
    finished = run_round(bucket, "out", method)
    assert finished.reason == Reason.QUANTIZED_DISAGREES
    assert "'e.weight' at byte 9" in finished.message
    assert bucket.stat("out.safetensors") is None


def every_partitioning(bucket, method):
    yield from (run_round(bucket, f"{n}", method, cut=cut) for n, cut in enumerate(CUTS))
    yield run_round(bucket, "resumed", method, cut=CUTS[1], platform=one_part_per_call(bucket))


@pytest.mark.parametrize("method", ["FedAvg", "Krum"])
def test_majority_is_of_whole_updates(bucket, method):
    """Every byte has a majority of four, but only two updates are equal throughout."""
    fill(bucket, models(5, (0, "c.qweight", 0), (1, "e.weight", 5000), (2, "e.weight", 30_000)))
    failures = {(one.reason, one.message) for one in every_partitioning(bucket, method)}
    assert [reason for reason, _ in failures] == [Reason.QUANTIZED_DISAGREES]


@pytest.mark.parametrize("method", [soak("FedAvg"), "FedAdam"])
def test_exclusions_do_not_depend_on_partitioning(bucket, method):
    changes = [(0, "c.qweight", 7), (1, "c.qweight", 7), (1, "e.weight", 9), (5, "e.weight", -1)]
    fill(bucket, models(CLIENTS, *changes))
    first, *others = map(excluded, every_partitioning(bucket, method))
    assert first.keys() == {0, 1, 5}
    assert others == [first] * len(others)


def test_base_overrules_majority(bucket):
    base, _ = fill(bucket, models(7, *((client, "e.weight", 3) for client in range(4))))
    reasons = excluded(run_round(bucket, "out", "FedAvg", CLIPPING))
    assert reasons.keys() == {0, 1, 2, 3}
    assert "base" in reasons[0]
    assert bits(load(bucket, "out"), QUANTIZED) == bits(base, QUANTIZED)


def test_scales_of_copied_codes_are_trained(bucket):
    scales = [{"c.scales": np.full(33, value, np.float16)} for value in (1, 2, 6)]
    base, _ = fill(bucket, [model(0) | one for one in scales])
    step = {"serverLearningRate": 1.0, "serverMomentum": 0.0, "nesterov": False}
    found = aggregate(bucket, "out", "FedAvgM", step, updates_tensors={"include": ["*.scales"]})
    assert (found["c.scales"] == 3).all()
    assert bits(found, ["c.qweight"]) == bits(base, ["c.qweight"])


def test_selection_with_base_chooses_among_matching_updates(bucket):
    base, _ = fill(bucket, models(7, *((client, "e.weight", 3) for client in range(4))))
    found = aggregate(bucket, "out", "MultiKrum", CLIPPING)
    assert bits(found, QUANTIZED) == bits(base, QUANTIZED)


def test_round_fails_if_all_updates_differ_from_base(bucket):
    fill(bucket, models(3, *((client, "e.weight", 3) for client in range(3))))
    finished = run_round(bucket, "out", "FedAdam")
    assert finished.reason == Reason.QUORUM_NOT_MET
    assert "'e.weight'" in finished.message


def test_invalid_updates_have_no_vote(bucket):
    updates = models(6, *((client, "e.weight", 3) for client in range(3)))
    for values in updates[:2]:
        values["a.weight"][0] = np.nan
    fill(bucket, updates)
    assert excluded(run_round(bucket, "out")).keys() == {0, 1, 2}


def test_selection_does_not_hide_missing_majority(bucket):
    updates = models(5, (1, "e.weight", 3), (2, "e.weight", 3))
    updates[0]["a.weight"][0] = np.nan
    fill(bucket, updates)
    assert run_round(bucket, "out", "Krum").reason == Reason.QUANTIZED_DISAGREES


def test_policy_fail_names_the_update(bucket):
    fill(bucket, models(3, (0, "e.weight", 3)))
    finished = run_round(bucket, "out", "FedAvg", {"invalidUpdatePolicy": "Fail"})
    assert finished.reason == Reason.INVALID_UPDATE
    assert finished.message.startswith(PREFIX + "0.safetensors")


@pytest.mark.parametrize("method", ["FedAvg", "Krum"])
def test_packed_floats_may_look_like_nan(bucket, method):
    """bitsandbytes can store its bytes in a floating-point tensor."""
    updates = models(3)
    for values in updates:
        values["e.weight"] = np.array([0x7FA00001, 0xFF800000, 1 << 31], "<u4").view("<f4")
    fill(bucket, updates)
    assert bits(aggregate(bucket, "out", method), QUANTIZED) == bits(updates[0], QUANTIZED)


def test_modular_sum_ignores_names(bucket):
    for i, value in enumerate((0x77, 0x87, 1)):
        upload(bucket, f"{i}.safetensors", {"a.weight": np.full((4, 1), value, np.uint8)})
    found = aggregate(bucket, "out", "ModularSum", {"invalidUpdatePolicy": "Fail"})
    assert (found["a.weight"] == 0xFF).all()


def test_multi_file_output_matches_single_file(bucket):
    for i, values in enumerate(models(4, (0, "e.weight", 3))):
        upload_checkpoint(bucket, f"{i}", values)
    index = "split/model.safetensors.index.json"
    finished = run_round(bucket, "split", cut=CUTS[1], output_key=index, output_split="AsUpdates")
    assert excluded(finished).keys() == {0}
    found, files = loaded(bucket, index)
    assert len(set(files.values())) == 3
    assert bits(found) == bits(aggregate(bucket, "single"))
