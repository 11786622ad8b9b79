"""Normalization statistics bypass the server optimizer, and are frozen by noise."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.role_kit import (
    BASE,
    CLIPPING,
    CUTS,
    FLOAT_METHODS,
    NOISE,
    OPTIMIZERS,
    QUANTIZED,
    STATISTICS,
    aggregate,
    bits,
    fill,
    load,
    model,
    one_part_per_call,
    round_spec,
    run_round,
)
from support.round_kit import PREFIX, keys_under, make_round, run, tensors, upload
from support.sweeps import soak

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.task import canonical_json

TRAINED = ("a.weight", "b.weight", "f.weight", "g.weight")


@pytest.mark.parametrize("method", FLOAT_METHODS)
def test_running_variance_is_that_of_the_clients(bucket, method):
    _, updates = fill(bucket)
    found = aggregate(bucket, "out", method)
    assert (found["b.running_var"] == np.float32(0.02)).all()
    assert bits(found, QUANTIZED) == bits(updates[0], QUANTIZED)


@pytest.mark.parametrize("clipping", [{}, CLIPPING], ids=["unclipped", "clipped"])
def test_statistics_get_the_bits_of_fedavg(bucket, clipping):
    fill(bucket)
    mean = aggregate(bucket, "mean", "FedAvg", clipping)
    for method in OPTIMIZERS:
        found = aggregate(bucket, method, method, clipping)
        assert bits(found, STATISTICS) == bits(mean, STATISTICS)
        assert not np.array_equal(found["a.weight"], mean["a.weight"])


def test_deltas_of_statistics_are_added_to_the_base(bucket):
    base, updates = fill(bucket)
    found = aggregate(bucket, "out", "FedAdam", content="Deltas")
    for name in STATISTICS:
        mean = sum(values[name].astype(np.float64) for values in updates) / len(updates)
        assert found[name].tobytes() == (base[name] + mean).astype(base[name].dtype).tobytes()


@pytest.mark.parametrize("method", ["FedAvgM", "FedAdam"])
def test_other_tensors_and_their_state_are_unaffected(bucket, method):
    """The previous state has entries for every float, as older releases wrote it."""
    fill(bucket)
    floats = {name: x for name, x in model(50).items() if x.dtype.kind == "f"}
    before = {name: np.abs(x).astype(np.float32) + 1 for name, x in floats.items()}
    for vector in METHODS[method].vectors:
        bucket.put(f"all/{vector}.safetensors", safetensors.numpy.save(before))
        some = {name: before[name] for name in TRAINED}
        bucket.put(f"some/{vector}.safetensors", safetensors.numpy.save(some))
    only = {"updates_tensors": {"include": list(TRAINED)}}
    alone = aggregate(bucket, "alone", method, {"state": {"prefix": "some/"}}, **only)
    for number, cut in enumerate(CUTS):
        found = aggregate(bucket, f"{number}", method, {"state": {"prefix": "all/"}}, cut=cut)
        assert bits(found, TRAINED) == bits(alone, TRAINED)
        for vector in METHODS[method].vectors:
            zeros = {name: np.zeros_like(x) for name, x in before.items()}
            expected = zeros | load(bucket, f"alone/{vector}")
            assert bits(load(bucket, f"{number}/{vector}")) == bits(expected)


@pytest.mark.parametrize(
    ("method", "aggregation"),
    [soak("FedAdam", CLIPPING), ("FedAdam", NOISE), soak("MultiKrum", CLIPPING), ("Bulyan", {})],
    ids=["clipped", "noisy", "MultiKrum", "Bulyan"],
)
def test_bits_do_not_depend_on_partitioning_or_resuming(bucket, method, aggregation):
    fill(bucket)
    first, *others = (
        aggregate(bucket, f"{number}", method, aggregation, cut=cut)
        for number, cut in enumerate(CUTS)
    )
    platform = one_part_per_call(bucket)
    others.append(aggregate(bucket, "resumed", method, aggregation, cut=CUTS[1], platform=platform))
    assert all(bits(other) == bits(first) for other in others)


def test_buffers_replace_the_default_names(bucket):
    fill(bucket)
    mean = aggregate(bucket, "mean")
    found = aggregate(bucket, "out", "FedAdam", {"buffers": ["a.*", "b.steps"]})
    assert bits(found, ["a.weight", "b.steps"]) == bits(mean, ["a.weight", "b.steps"])
    assert found["b.running_var"] == pytest.approx(-0.025, abs=1e-6)
    found = aggregate(bucket, "none", "FedAdam", {"buffers": []})
    assert found["b.running_var"] == pytest.approx(-0.025, abs=1e-6)


def test_nan_in_statistics_excludes_the_update(bucket):
    updates = [model(seed) for seed in range(4)]
    updates[2]["b.running_var"][5] = np.nan
    fill(bucket, updates)
    (row,) = run_round(bucket, "out", "FedAdam").document["excluded"]
    assert row["key"] == PREFIX + "2.safetensors"
    assert "'b.running_var'" in row["reason"]


@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
@pytest.mark.parametrize("content", ["Weights", "Deltas"])
def test_noise_freezes_statistics(bucket, method, content):
    base, _ = fill(bucket)
    found = aggregate(bucket, "out", method, NOISE, content)
    if (method, content) == ("FedAvg", "Deltas"):
        base |= {name: np.zeros_like(base[name]) for name in STATISTICS}
    assert bits(found, STATISTICS + QUANTIZED) == bits(base, STATISTICS + QUANTIZED)


@pytest.mark.parametrize(("aggregation", "counted"), [(CLIPPING, STATISTICS), (NOISE, ())])
def test_norms_cover_statistics_only_without_noise(bucket, platform, aggregation, counted):
    _, updates = fill(bucket)
    aggregate(bucket, "out", "FedAvg", aggregation, "Deltas", platform=platform)
    norms = [
        np.sqrt(sum((values[name].astype(np.float64) ** 2).sum() for name in TRAINED + counted))
        for values in updates
    ]
    factors = [source.factor for source in platform.tasks[-1].sources]
    assert factors == pytest.approx([5.0 / norm for norm in norms], rel=1e-12)


def test_different_buffers_get_independent_noise(bucket):
    fill(bucket)
    mean = aggregate(bucket, "mean")["a.weight"]
    unclipped = NOISE | {"clipping": {"maxNorm": 1000.0}}
    default, none, other, same = (
        aggregate(bucket, f"{number}", "FedAvg", unclipped | buffers)["a.weight"] - mean
        for number, buffers in enumerate(
            [{}, {"buffers": []}, {"buffers": ["*_var"]}, {"buffers": ["*.running_*"]}]
        )
    )
    correlations = np.corrcoef([default, none, other])[np.triu_indices(3, 1)]
    assert np.abs(correlations).max() < 5 / np.sqrt(len(mean))
    assert np.array_equal(same, default)  # the same sum must not get fresh noise


def test_tasks_have_treatments_only_where_needed(bucket, platform):
    """A function with an older reducer rejects the field."""
    for i in range(3):
        upload(bucket, f"{i}.safetensors", tensors(i) | {"bn.running_var": np.ones(3, np.float32)})
    bucket.put(BASE, bucket.get(PREFIX + "0.safetensors"))
    aggregate(bucket, "clipped", "Krum", CLIPPING, platform=platform)
    assert not any(task.treatments for task in platform.tasks)
    aggregate(bucket, "stepped", "FedAdam", platform=platform)
    assert json.loads(platform.tasks[-1].to_json())["treatments"] == "cuc"


@pytest.mark.parametrize("buffers", [{}, {"buffers": []}, {"buffers": ["a.*"]}])
def test_plan_stores_roles_and_patterns(bucket, buffers):
    fill(bucket)
    round_ = make_round(bucket, spec=round_spec("out", "FedAdam", buffers), wait=False)
    round_.reconcile(Calls())
    plan = Plan.from_json(bucket.get(plan_key(bucket)))
    patterns = buffers.get("buffers")
    assert plan.buffers == (None if patterns is None else tuple(patterns))
    named = STATISTICS if patterns is None else ["a.weight"] * len(patterns)
    assert (plan.layout.statistics, plan.layout.quantized) == (set(named), set(QUANTIZED))


def test_plan_without_marks_resumes_under_its_own_rules(bucket, platform):
    updates = [model(seed) for seed in range(4)]
    for values in updates[2:]:
        values["e.weight"][:] = 0x87
    fill(bucket, updates)
    wanted = round_spec("out", "FedAdam")
    make_round(bucket, spec=wanted, wait=False).reconcile(Calls())
    key = plan_key(bucket)
    stored = json.loads(bucket.get(key))
    stored["layout"] = [row[:3] for row in stored["layout"]]
    bucket.put(key, canonical_json(stored))
    assert run(make_round(bucket, spec=wanted, wait=False), platform).succeeded
    found = load(bucket, "out")
    assert found["b.running_var"] == pytest.approx(-0.025, abs=1e-6)
    assert (found["e.weight"] == 0x7F).all()
    assert not any(task.treatments for task in platform.tasks)


def plan_key(bucket):
    (key,) = (key for key in keys_under(bucket, "out") if key.endswith("/plan.json"))
    return key
