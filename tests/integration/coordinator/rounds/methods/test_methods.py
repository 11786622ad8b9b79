"""Rounds of median, trimmed mean, modular sum and a custom method."""

import json
import re

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import (
    OUTPUT,
    document,
    make_round,
    output_tensors,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.platforms.base import TimedOut
from gradsharding._tools.verification import reference
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import ResourceError
from gradsharding_reducer import methods
from gradsharding_reducer.document import ContractError
from gradsharding_reducer.elements import of
from gradsharding_reducer.methods.base import AggregationMethod, Memory, Parameter, Shape
from gradsharding_reducer.task import ReduceTask

MEDIAN = {"method": "FedMedian", "weighting": "Uniform"}


def median_round(bucket, platform, **changes):
    return run(make_round(bucket, wait=False, spec=spec(aggregation=MEDIAN, **changes)), platform)


def fill(bucket, count, spoil=None):
    updates = [tensors(i) for i in range(count)]
    if spoil is not None:
        updates[spoil]["layer.weight"].flat[3] = np.nan
    for i, values in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values)
    return updates


def assert_median(bucket, updates):
    for name, got in output_tensors(bucket).items():
        dtype = {"f": "F32", "i": "I64"}[got.dtype.kind]
        wanted = reference.median(
            dtype, [update[name].tobytes() for update in updates], [1] * len(updates)
        )
        assert got.tobytes() == wanted, name


@pytest.mark.parametrize("count", [3, 4, 60])
def test_median(bucket, platform, count):
    updates = fill(bucket, count)
    assert median_round(bucket, platform).succeeded
    assert_median(bucket, updates)
    assert document(bucket)["method"] == {"name": "FedMedian", "parameters": {}}
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_median_excludes_bad_update(bucket, platform):
    updates = fill(bucket, 5, spoil=2)
    assert median_round(bucket, platform).succeeded
    assert_median(bucket, updates[:2] + updates[3:])
    (excluded,) = document(bucket)["excluded"]
    assert re.search(r"not finite.*'layer.weight'.*byte 12\b", excluded["reason"])


def test_median_is_independent_of_order_shards_and_retries(bucket, platform):
    updates = fill(bucket, 6)
    assert median_round(bucket, platform, function_shards=1).succeeded
    first = output_tensors(bucket)
    for i, values in enumerate(reversed(updates)):
        upload(bucket, f"{i}.safetensors", values)
    failed = []

    def fail(task, number):
        if not failed:
            failed.append(number)
            raise TimedOut

    again = spec(aggregation=MEDIAN, function_shards=3, output_key="other/model.safetensors")
    assert run(
        make_round(bucket, "again", wait=False, spec=again), InlinePlatform(bucket.origin, fail)
    ).succeeded
    second = output_tensors(bucket, "other/model.safetensors")
    assert failed
    assert {name: value.tobytes() for name, value in first.items()} == {
        name: value.tobytes() for name, value in second.items()
    }


def test_verify_detects_altered_method(bucket, platform):
    fill(bucket, 4)
    assert median_round(bucket, platform).succeeded
    key = OUTPUT + ".manifest.json"
    changed = {**document(bucket), "method": {"name": "FedAvg", "parameters": {}}}
    bucket.put(key, json.dumps(changed).encode())
    assert verify(bucket, bucket, OUTPUT).difference is not None


def trimmed_round(bucket, platform, beta=None, **changes):
    aggregation = {"method": "FedTrimmedAvg", "weighting": "Uniform"}
    if beta is not None:
        aggregation["beta"] = beta
    return run(
        make_round(bucket, wait=False, spec=spec(aggregation=aggregation, **changes)), platform
    )


@pytest.mark.parametrize(
    ("count", "beta", "cut"),
    [(3, None, 0), (10, None, 2), (10, 0.29, 2), (7, 0.45, 3), (60, 0.1, 6)],
)
def test_trimmed_mean(bucket, platform, count, beta, cut):
    updates = fill(bucket, count)
    assert trimmed_round(bucket, platform, beta).succeeded
    for name, got in output_tensors(bucket).items():
        values = np.sort(np.stack([update[name] for update in updates]).astype(np.float64), axis=0)
        total = sum(values[cut + 1 : count - cut], start=values[cut])
        mean = total / (count - 2 * cut)
        wanted = np.rint(mean) if got.dtype.kind == "i" else mean
        assert got.tobytes() == wanted.astype(got.dtype).tobytes(), name
    said = document(bucket)["method"]
    assert said == {"name": "FedTrimmedAvg", "parameters": {"beta": 0.2 if beta is None else beta}}
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_trimmed_mean_does_not_count_excluded_update(bucket, platform):
    """At beta 0.35, six updates would lose two values at each end, and five lose one."""
    updates = fill(bucket, 6, spoil=2)
    assert trimmed_round(bucket, platform, 0.35).succeeded
    left = updates[:2] + updates[3:]
    for name, got in output_tensors(bucket).items():
        dtype = {"f": "F32", "i": "I64"}[got.dtype.kind]
        bodies = [update[name].tobytes() for update in left]
        assert got.tobytes() == reference.trimmed_mean(dtype, bodies, [1] * 5, 0.35)
    assert verify(bucket, bucket, OUTPUT).difference is None


SUM = {"method": "ModularSum", "weighting": "Uniform", "invalidUpdatePolicy": "Fail"}


def masked(values, mine, everyone):
    """Mask a client's integers. Each pair shares a mask that one adds and the other subtracts."""
    hidden = {name: value.copy() for name, value in values.items()}
    for other in everyone - {mine}:
        shared = np.random.default_rng([min(mine, other), max(mine, other)])
        for value in hidden.values():
            mask = shared.integers(
                0, np.iinfo(value.dtype).max, value.shape, value.dtype, endpoint=True
            )
            value += mask if mine < other else -mask
    return hidden


def small_integers(seed):
    random = np.random.default_rng(seed)
    return {
        f"t.{dtype}": random.integers(0, 50, (37, 11), dtype)
        for dtype in ("uint8", "uint16", "uint32", "uint64")
    }


@pytest.mark.parametrize("shards", [1, 2, 5, 8])
def test_modular_sum_cancels_masks(bucket, platform, shards):
    clear = [small_integers(i) for i in range(5)]
    for i, values in enumerate(clear):
        hidden = masked(values, i, set(range(5)))
        assert all((hidden[name] != values[name]).mean() > 0.9 for name in values)
        upload(bucket, f"{i}.safetensors", hidden)
    asked = spec(aggregation=SUM, function_shards=shards, updates_minCount=5)
    assert run(make_round(bucket, wait=False, spec=asked), platform).succeeded
    for name, got in output_tensors(bucket).items():
        wanted = sum((values[name] for values in clear[1:]), start=clear[0][name])
        assert got.dtype == wanted.dtype
        assert got.tobytes() == wanted.tobytes(), name
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_modular_sum_fails_without_every_update(bucket, platform):
    for i in range(4):
        upload(bucket, f"{i}.safetensors", masked(small_integers(i), i, set(range(5))))
    asked = spec(aggregation=SUM, updates_minCount=5)
    finished = run(make_round(bucket, wait=False, spec=asked), platform)
    assert finished.reason == "QuorumNotMet"
    assert bucket.stat(OUTPUT) is None


@pytest.mark.parametrize(
    ("limits", "damage", "cause"),
    [
        ({"updates_maxCount": 4}, {}, "maxCount (4)"),
        ({"updates_maxCount": 4, "updates_selection": "Rotating"}, {}, "maxCount (4)"),
        ({}, {"extra": np.zeros(1, "uint8")}, "4.safetensors was rejected"),
    ],
)
def test_modular_sum_fails_if_an_update_is_left_out(bucket, platform, limits, damage, cause):
    for i in range(5):
        hidden = masked(small_integers(i), i, set(range(5)))
        upload(bucket, f"{i}.safetensors", hidden | (damage if i == 4 else {}))
    asked = spec(aggregation=SUM, updates_minCount=4, **limits)
    finished = run(make_round(bucket, wait=False, spec=asked), platform)
    assert finished.reason == "InvalidUpdate"
    assert cause in finished.message
    assert bucket.stat(OUTPUT) is None


def test_modular_sum_rejects_unsupported_dtype(bucket, platform):
    fill(bucket, 3)
    finished = run(make_round(bucket, wait=False, spec=spec(aggregation=SUM)), platform)
    assert finished.reason == "MethodRefusesDtype"
    assert re.search("ModularSum.*U16, U32, U64.*U8.*'steps'.*I64", finished.message)


def test_task_rejects_dtype_unsupported_by_method(bucket):
    seen = []

    class Keeping(InlinePlatform):
        async def invoke(self, task, attempt):
            seen.append(task)
            return await super().invoke(task, attempt)

    for i in range(3):
        upload(bucket, f"{i}.safetensors", small_integers(i))
    assert run(
        make_round(bucket, wait=False, spec=spec(aggregation=SUM)), Keeping(bucket.origin)
    ).succeeded
    body = seen[0].to_json()
    assert b'["U32",' in body
    with pytest.raises(ContractError, match=r"ModularSum.*F32"):
        ReduceTask.from_json(body.replace(b'["U32",', b'["F32",'))


class Scaled(AggregationMethod):
    """``by`` times the first update, floats only: enough to see that parameters arrive."""

    name = "Scaled"
    shape = Shape.STREAMING
    takes_weights = False
    parameters = (Parameter("by", lambda value: value in (2, 4), "2 or 4"),)

    def memory(self, sources):
        return Memory(accumulator=0, scratch=0)

    def fold(self, weights, parameters, memory, findings):
        return ScaledFold(parameters["by"])


class ScaledFold:
    def __init__(self, by):
        self.by = by

    def begin(self, start, segments):
        self.segments = segments

    def add(self, source, data):
        if source == 0:
            self.first = data.copy()

    def finish(self, out):
        for dtype, offset, _, count in self.segments:
            kind = of(dtype)
            where = slice(offset, offset + count * kind.width)
            out[where].view(kind.numpy)[:] = self.first[where].view(kind.numpy) * self.by


def scaled(dtype, clients, weights, by):
    first, *_ = clients
    return (np.frombuffer(first, {"F32": "<f4", "I64": "<i8"}[dtype]) * by).tobytes()


@pytest.fixture
def with_scaled(monkeypatch):
    monkeypatch.setitem(methods.METHODS, "Scaled", Scaled())
    monkeypatch.setitem(reference.METHODS, "Scaled", scaled)


def test_custom_method_runs_and_verifies(bucket, platform, with_scaled):
    updates = fill(bucket, 3)
    asked = spec(
        aggregation={"method": "Scaled", "weighting": "Uniform", "by": 4}, function_shards=3
    )
    assert asked.to_manifest()["spec"]["aggregation"]["by"] == 4
    assert run(make_round(bucket, wait=False, spec=asked), platform).succeeded
    for name, got in output_tensors(bucket).items():
        assert got.tobytes() == (updates[0][name] * 4).tobytes()
    assert document(bucket)["method"] == {"name": "Scaled", "parameters": {"by": 4}}
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize(
    ("given", "pattern"),
    [
        ({}, r"method\b.*Scaled.*\bby\b.*2 or 4"),
        ({"by": 3}, r"by\b.*2 or 4.*3"),
        ({"by": True}, r"by\b.*2 or 4.*true"),
        ({"by": 2, "weighting": "NumExamples"}, r"weighting\b.*Uniform.*Scaled"),
        ({"by": 2, "method": "FedAvg"}, r"by\b.*Scaled.*FedAvg"),
        ({"bye": 2}, r"bye\b.*\bby\b"),
    ],
)
def test_rejects_invalid_method_parameters(with_scaled, given, pattern):
    with pytest.raises(ResourceError, match=rf"^spec\.aggregation\.{pattern}"):
        spec(aggregation={"method": "Scaled", "weighting": "Uniform", **given})


def test_plan_and_task_reject_invalid_method(bucket, with_scaled, monkeypatch):
    fill(bucket, 3)
    seen = []

    class Keeping(InlinePlatform):
        async def invoke(self, task, attempt):
            seen.append(task)
            return await super().invoke(task, attempt)

    asked = spec(aggregation={"method": "Scaled", "weighting": "Uniform", "by": 2})
    assert run(make_round(bucket, wait=False, spec=asked), Keeping(bucket.origin)).succeeded
    body = seen[0].to_json()
    assert ReduceTask.from_json(body) == seen[0]
    for old, new, pattern in (
        (b'"by":2', b'"by":3', "Scaled.*2 or 4.*3"),
        (b'"by":2', b'"by":2,"x":1', "Scaled.*'x'"),
        (b'"weight":1', b'"weight":2', "Scaled.*weight"),
        (b'"Scaled"', b'"Scalad"', "'Scalad'.*Bulyan, Custom, FedAdagrad"),
    ):
        assert old in body
        with pytest.raises(ContractError, match=pattern):
            ReduceTask.from_json(body.replace(old, new))
    with pytest.raises(ContractError, match="'Scalad'"):
        Plan.from_json(b'{"version": 1, "method": {"name": "Scalad", "parameters": {}}}')
    with pytest.raises(ContractError, match=r"Scaled.*2 or 4"):
        Plan.from_json(b'{"version": 1, "method": {"name": "Scaled", "parameters": {"by": 1}}}')


def test_method_and_reference_registries_match():
    assert {*reference.METHODS, *reference.OPTIMIZERS} == set(methods.built_in())
