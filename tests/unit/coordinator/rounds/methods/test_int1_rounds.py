"""Rounds with an Int1 patch, which keep a residual only for 16-bit floats."""

from dataclasses import replace

import numpy as np
import pytest
import safetensors
from support.custom_rounds import custom_spec, write_method
from support.encoded_updates import BF16, encoded_update
from support.inline_platform import InlinePlatform
from support.patch_kit import BASE, STATE, model, patch_spec
from support.round_kit import (
    OUTPUT,
    PREFIX,
    Clock,
    every_cut,
    keys_under,
    make_round,
    manifest,
    output_tensors,
    run,
)

from gradsharding._coordinator.series.history import next_spec
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.api.restarts import Restart, Restarts
from gradsharding.api.series import parse_series
from gradsharding_reducer.custom.declaration import FILE_VARIABLE
from gradsharding_reducer.quantization import dequantize, quantize

WEIGHT = "layer.weight"
ADAM_STATE = ["momentum", "variance"]
SECOND = {"output_key": "second.safetensors", "output_statePrefix": "second/"}
FROM_FIRST = {"base": {"key": OUTPUT}, "state": {"prefix": STATE}}
MOMENTUM = """
def method(deltas, shares, state):
    state[0] = 0.5 * state[0] + shares @ deltas
    return state[0]
"""


def tensors(seed, scale, dtype="f4"):
    arrays = model(seed, scale, rows=401)
    arrays[WEIGHT] = arrays[WEIGHT].astype(dtype)
    return arrays | {"norm.running_var": np.full(8, scale, "f4")}


def fill(bucket, dtype="f4", encodings=("int1",) * 3, prefix=PREFIX):
    """Upload a base and deltas. Return the mean of the deltas' int1 weights."""
    bucket.put(BASE, encoded_update(tensors(0, 1.0, dtype), metadata={}))
    total = 0.0
    for number, encoding in enumerate(encodings):
        delta = tensors(number + 1, 0.01)
        blocks = quantize("int1", delta[WEIGHT].astype("f8").ravel())
        body = encoded_update(delta, {WEIGHT: encoding}, stored={WEIGHT: blocks})
        bucket.put(f"{prefix}{number}.safetensors", body)
        total += dequantize("int1", blocks)[: delta[WEIGHT].size]
    return total / len(encodings)


def finish(bucket, wanted, **options):
    uid = wanted.digest()[:16]
    round_ = make_round(bucket, uid, Clock(step=1.0), wait=False, spec=wanted, **options)
    return run(round_, InlinePlatform(bucket.origin))


def commit(bucket, wanted, **options):
    finished = finish(bucket, wanted, **options)
    assert finished.succeeded, finished
    return finished.document


def test_f32_round_adds_the_encoded_mean_and_writes_no_state(bucket):
    mean = fill(bucket)
    stored = commit(bucket, patch_spec(patch="Int1"))
    step = dequantize("int1", quantize("int1", mean))[: mean.size]
    expected = (output_tensors(bucket, BASE)[WEIGHT].ravel() + step).astype("f4")
    assert output_tensors(bucket, OUTPUT)[WEIGHT].tobytes() == expected.tobytes()
    assert stored["patch"]["encoding"] == "int1"
    assert "state" not in stored
    assert keys_under(bucket, STATE) == []


@pytest.mark.parametrize(("dtype", "residual"), [("f4", []), (BF16, ["residual"])])
@pytest.mark.parametrize(
    ("method", "vectors"), [("FedAvg", []), ("FedAdam", ADAM_STATE), ("FedMedian", [])]
)
@pytest.mark.slow
def test_tensors_are_equal_for_any_shard_count(bucket, dtype, residual, method, vectors):
    fill(bucket, dtype)
    uniform = {"weighting": "Uniform"}
    commit(bucket, patch_spec(method, "Int1", uniform))
    bucket.store.min_part = 512
    results = []
    counts = set()
    for name, changes, tuning in every_cut():
        changes |= {"output_key": f"{name}.safetensors", "output_statePrefix": f"{name}/"}
        wanted = patch_spec(method, "Int1", uniform | FROM_FIRST, **changes)
        sizing = replace(tuning.sizing, part_bytes=100_000 // wanted.function.shards)
        stored = commit(bucket, wanted, tuning=replace(tuning, min_part=512, sizing=sizing))
        states = stored.get("state", [])
        assert [row["name"] for row in states] == vectors + residual
        assert set(stored["state_before"]) == {*vectors, *residual}
        bodies = [bucket.get(row["key"]) for row in (stored["output"], stored["patch"], *states)]
        results.append([dict(safetensors.deserialize(body)) for body in bodies])
        counts.add(len(stored["plan"]["shards"]))
    assert len(counts) > 2
    assert all(result == results[0] for result in results)


def test_unselected_16_bit_tensor_needs_no_residual(bucket):
    fill(bucket)
    bucket.put(BASE, encoded_update(tensors(0, 1.0) | {"frozen": np.ones(9, "f2")}, metadata={}))
    wanted = patch_spec(patch="Int1", updates_tensors={"exclude": ["frozen"]})
    assert "state" not in commit(bucket, wanted)


@pytest.mark.parametrize(("old", "new"), [("Int1", "Int4"), ("Int4", "Int1")])
@pytest.mark.parametrize(("method", "vectors"), [("FedAvg", []), ("FedAdam", ADAM_STATE)])
def test_round_continues_from_another_encoding(bucket, old, new, method, vectors):
    fill(bucket)
    commit(bucket, patch_spec(method, old))
    stored = commit(bucket, patch_spec(method, new, FROM_FIRST, **SECOND))
    assert sorted(stored["state_before"]) == vectors
    assert ("second/residual.safetensors" in keys_under(bucket, "second/")) == (new == "Int4")


def test_16_bit_round_needs_the_previous_residual(bucket):
    fill(bucket, "f2")
    commit(bucket, patch_spec(patch="Int1"))
    bucket.delete([f"{STATE}residual.safetensors"])
    finished = finish(bucket, patch_spec("FedAvg", "Int1", FROM_FIRST, **SECOND))
    assert finished.reason == "StateUnusable"


def test_custom_state_continues_without_a_residual(bucket, tmp_path, monkeypatch):
    path = write_method(tmp_path, MOMENTUM)
    monkeypatch.setenv(FILE_VARIABLE, str(path))
    function = declare(path, {}).function
    mean = fill(bucket)
    first = {"base": {"key": BASE}}
    commit(bucket, custom_spec(function, first, output_patch="Int1", output_statePrefix=STATE))
    stored = commit(bucket, custom_spec(function, FROM_FIRST, output_patch="Int1", **SECOND))
    momentum, unused = (output_tensors(bucket, row["key"])[WEIGHT] for row in stored["state"])
    np.testing.assert_allclose(momentum.ravel(), 1.5 * mean, atol=1e-8)
    assert not unused.any()


@pytest.mark.parametrize("dtype", ["f4", BF16])
def test_restart_keeps_the_state_until_a_written_vector_is_lost(bucket, dtype):
    template = manifest(aggregation={"method": "FedAdam"})["spec"]
    template["updates"]["prefix"] = "{round}/updates/"
    template["output"]["key"] = "{round}/model.safetensors"
    spec = {"rounds": 3, "compression": "Int1", "template": template, "initialModel": {"key": BASE}}
    series = parse_series(manifest() | {"kind": "AggregationSeries", "spec": spec})
    fill(bucket, dtype, prefix="1/updates/")
    stored = commit(bucket, series.round(1, None))
    series = replace(series, restarts=Restarts((Restart(3, 1, (2,)),), (2,)))
    assert next_spec(series, bucket, 3, 1).aggregation.state is not None
    bucket.delete([stored["state"][-1]["key"]])
    assert next_spec(series, bucket, 3, 1).aggregation.state is None


@pytest.mark.parametrize(
    ("method", "aggregation"), [("FedAvg", {"clipping": {"maxNorm": 1.0}}), ("Krum", {})]
)
def test_round_that_measures_updates_rejects_an_int1_update(bucket, method, aggregation):
    fill(bucket, encodings=("int1", None, None, None))
    (rejected,) = commit(bucket, patch_spec(method, "Int4", aggregation))["rejected"]
    assert rejected["key"] == f"{PREFIX}0.safetensors"
    assert "int1" in rejected["reason"]
