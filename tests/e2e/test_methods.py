"""Methods other than FedAvg, on memory-capped functions."""

from functools import partial

import numpy as np
import pytest
import safetensors.numpy
from e2e.conftest import environment
from support import role_kit
from support.e2e.waiting import wait_for
from support.round_kit import median, trimmed_mean
from support.soak_cases import soak_except

from gradsharding._tools.verification.verify import verify
from gradsharding_reducer.methods import METHODS

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.xdist_group("methods")]

MEDIAN = {"method": "FedMedian", "weighting": "Uniform"}
TRIMMED = {"method": "FedTrimmedAvg", "weighting": "Uniform", "beta": 0.4}

CUTS = (("one", 1, 192), ("two", 2, 256), ("five", 5, 192), ("eight", 8, 256))
"""(name, shards, memoryMiB) variants, none of which may affect the result."""

EXTREME_CUTS = (CUTS[0], CUTS[-1])

EIGHT_PARTS = 41
"""A model size in MiB that gives eight parts of at least 5 MiB."""


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize(
    ("aggregation", "parameters", "expected", "cuts"),
    [
        (MEDIAN, {}, median, EXTREME_CUTS),
        pytest.param(
            TRIMMED, {"beta": 0.4}, partial(trimmed_mean, cut=2), CUTS, marks=pytest.mark.soak
        ),
    ],
    ids=["median", "trimmed"],
)
def test_result_matches_reference_for_any_sharding(
    namespace, federation, aggregation, parameters, expected, cuts
):
    """Two of five updates are outliers. Shard count and memory do not affect the output."""
    federation.upload(5, EIGHT_PARTS)
    for key in list(federation.updates)[:2]:
        values, examples = federation.updates[key]
        wild = {name: value * 1e6 for name, value in values.items()}
        federation.put(key, wild, examples)
    reference = federation.expected(expected)
    for name, shards, memory in cuts:
        namespace.apply(
            federation.manifest(
                f"{aggregation['method'].lower()}-{name}",
                f"{name}.safetensors",
                aggregation=aggregation,
                function_shards=shards,
                function_memoryMiB=memory,
            )
        )
        namespace.success_of(f"{aggregation['method'].lower()}-{name}")
        document = federation.document(f"{name}.safetensors")
        assert document["method"] == {"name": aggregation["method"], "parameters": parameters}
        assert {a["shard"] for a in document["attempts"]} == set(range(shards))
        assert {a["peak_rss_bytes"] < memory << 20 for a in document["attempts"]} == {True}
        assert federation.result(f"{name}.safetensors") == reference


@pytest.mark.soak
def test_median_recovers_from_oom_kill(rough_namespace, operators, federation):
    """With the image's ballast, twelve 8 MiB ranges exceed the limit but 4 MiB ranges do not."""
    operators(REDUCER_IMAGE=environment("E2E_OOM_IMAGE"))
    federation.upload(12, 32)
    rough_namespace.apply(
        federation.manifest(
            "ballast-median", aggregation=MEDIAN, function_memoryMiB=256, function_shards=1
        )
    )
    rough_namespace.success_of("ballast-median", 240)
    outcomes = {attempt["outcome"] for attempt in federation.document()["attempts"]}
    assert {"OutOfMemory", "Done"} <= outcomes
    assert federation.result() == federation.expected(median)


SERVER = {
    "FedAvgM": {"serverMomentum": 0.9, "nesterov": True},
    "FedAdagrad": {},
    "FedAdam": {},
    "FedYogi": {},
}


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("method", soak_except(SERVER, "FedAdam"))
def test_server_optimizer_carries_state_between_rounds(namespace, federation, method):
    """Two differently sharded rounds verify bit for bit, including state, and leave no upload."""
    federation.upload(5, 8)
    values, _ = next(iter(federation.updates.values()))
    base = safetensors.numpy.save({name: value * 0 for name, value in values.items()})
    federation.bucket.put("base.safetensors", base)
    before = {"base": {"key": "base.safetensors"}}
    for number, shards in ((1, 1), (2, 4)):
        name, output = f"{method.lower()}-{number}", f"{number}.safetensors"
        namespace.apply(
            federation.manifest(
                name,
                output,
                aggregation={"method": method, **SERVER[method], **before},
                output_statePrefix=f"state/{number}/",
                function_shards=shards,
                function_memoryMiB=192,
            )
        )
        namespace.success_of(name)
        assert verify(federation.bucket, federation.bucket, output).difference is None
        document = federation.document(output)
        assert [row["name"] for row in document["state"]] == list(METHODS[method].vectors)
        assert {a["peak_rss_bytes"] < 192 << 20 for a in document["attempts"]} == {True}
        for row in (*document["state"], document["output"]):
            assert federation.bucket.list_uploads(row["key"]) == []
        before = {"base": {"key": output}, "state": {"prefix": f"state/{number}/"}}


@pytest.mark.usefixtures("operator")
def test_status_reports_rejections_and_warnings(namespace, federation):
    """The model has BatchNorm statistics, quantized weights and an F16 parameter."""
    base = role_kit.model(100) | {"b.running_var": np.full(301, 0.05, np.float32)}
    federation.bucket.put("base.safetensors", safetensors.numpy.save(base))
    federation.put("updates/a.safetensors", role_kit.model(0), 10)
    federation.bucket.put("updates/b.safetensors", safetensors.numpy.save(role_kit.model(1)))
    namespace.apply(
        federation.manifest(
            "real",
            updates_minCount=2,
            updates_maxCount=2,
            aggregation={"method": "FedAdam", "base": {"key": "base.safetensors"}},
            output_statePrefix="state/",
            function_shards=1,
            function_memoryMiB=192,
        )
    )
    wait_for("the cause of the rejection", lambda: "num_examples" in namespace.condition("real")[2])
    federation.put("updates/b.safetensors", role_kit.model(1), 10)
    namespace.success_of("real")
    warnings = namespace.round("real")["status"]["warnings"]
    assert [one["code"] for one in warnings] == ["LowPrecisionBase"]
    assert warnings == federation.document()["warnings"]
    found = safetensors.numpy.load(federation.bucket.get("model.safetensors"))
    assert (found["b.running_var"] == np.float32(0.02)).all()
    assert role_kit.bits(found, role_kit.QUANTIZED) == role_kit.bits(base, role_kit.QUANTIZED)


@pytest.mark.usefixtures("operator")
def test_modular_sum_wraps_and_requires_all_updates(namespace, federation):
    """Five masked updates verify for any shard count; with one missing there is no output."""
    random = np.random.default_rng(1)
    rows = [random.integers(0, 1 << 32, (2048, 1024), np.uint32) for _ in range(5)]
    for number, masked in enumerate(rows):
        federation.put(f"updates/client-{number}.safetensors", {"masked": masked}, 1)
    aggregation = {
        "method": "ModularSum",
        "weighting": "Uniform",
        "invalidUpdatePolicy": "Fail",
    }
    for name, shards in (("one", 1), ("four", 4)):
        output = f"{name}.safetensors"
        namespace.apply(
            federation.manifest(
                f"masked-{name}", output, aggregation=aggregation, function_shards=shards
            )
        )
        namespace.success_of(f"masked-{name}")
        assert verify(federation.bucket, federation.bucket, output).difference is None
        assert federation.result(output) == sum(rows[1:], start=rows[0]).tobytes()
    short = federation.manifest(
        "masked-short", "short.safetensors", aggregation=aggregation, updates_deadlineSeconds=5
    )
    federation.bucket.delete(["updates/client-3.safetensors"])
    namespace.apply(short)
    namespace.until("masked-short", "QuorumNotMet")
    assert federation.bucket.stat("short.safetensors") is None


CHOOSING = {
    "Krum": {"method": "Krum", "byzantine": 1},
    "MultiKrum": {"method": "MultiKrum", "byzantine": 1, "keep": 3},
    "Bulyan": {"method": "Bulyan", "byzantine": 1, "weighting": "Uniform"},
}


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("method", soak_except(CHOOSING, "MultiKrum"))
def test_selection_is_independent_of_sharding(namespace, federation, method):
    """One of seven updates is an outlier and is never selected; scores are identical."""
    federation.upload(7, EIGHT_PARTS)
    wild = next(iter(federation.updates))
    values, examples = federation.updates[wild]
    federation.put(wild, {name: value * 1e6 for name, value in values.items()}, examples)
    results = []
    for name, shards, memory in EXTREME_CUTS if method == "MultiKrum" else CUTS:
        output = f"{name}.safetensors"
        namespace.apply(
            federation.manifest(
                f"{method.lower()}-{name}",
                output,
                aggregation=CHOOSING[method],
                function_shards=shards,
                function_memoryMiB=memory,
            )
        )
        namespace.success_of(f"{method.lower()}-{name}")
        assert verify(federation.bucket, federation.bucket, output).difference is None
        document = federation.document(output)
        assert {a["revision"] for a in document["attempts"]} == {1, 2}
        assert {a["peak_rss_bytes"] < memory << 20 for a in document["attempts"]} == {True}
        assert wild in {row["key"] for row in document["unchosen"]}
        rows = [*document["participants"], *document["unchosen"]]
        scores = sorted((row["key"], row["score"]) for row in rows)
        results.append((federation.result(output), scores))
    assert all(one == results[0] for one in results)


@pytest.mark.usefixtures("operator")
def test_clipping_and_noise(namespace, federation):
    """The Secret is created after the round; two shard counts give identical noisy results."""
    federation.upload(5, 8)
    values, _ = next(iter(federation.updates.values()))
    base = safetensors.numpy.save({name: value * 0 for name, value in values.items()})
    federation.bucket.put("base.safetensors", base)
    aggregation = {
        "base": {"key": "base.safetensors"},
        "weighting": "Uniform",
        "clipping": {"maxNorm": 100},
        "noise": {"multiplier": 0.5, "secretName": "noise"},
    }
    results = []
    for name, shards in (("one", 1), ("four", 4)):
        namespace.apply(
            federation.manifest(
                f"noisy-{name}",
                f"{name}.safetensors",
                aggregation=aggregation,
                function_shards=shards,
                function_memoryMiB=192,
            )
        )
        if name == "one":
            namespace.until("noisy-one", "SecretUnusable")
            secret = {"noise": "0123456789abcdef"}
            namespace.apply(
                {
                    "apiVersion": "v1",
                    "kind": "Secret",
                    "metadata": {"name": "noise"},
                    "stringData": secret,
                }
            )
        namespace.success_of(f"noisy-{name}")
        found = verify(
            federation.bucket,
            federation.bucket,
            f"{name}.safetensors",
            noise_secret=b"0123456789abcdef",
        )
        assert found.difference is None
        assert federation.document(f"{name}.safetensors")["noise"]["sigma"] == 10.0
        results.append(federation.result(f"{name}.safetensors"))
    assert results[0] == results[1]


@pytest.mark.soak
def test_measuring_recovers_from_oom_kill(rough_namespace, operators, federation):
    operators(REDUCER_IMAGE=environment("E2E_OOM_IMAGE"))
    federation.upload(12, 32)
    rough_namespace.apply(
        federation.manifest(
            "ballast-krum",
            aggregation={"method": "Krum", "byzantine": 4},
            function_memoryMiB=256,
            function_shards=1,
        )
    )
    rough_namespace.success_of("ballast-krum", 240)
    attempts = federation.document()["attempts"]
    assert "OutOfMemory" in {a["outcome"] for a in attempts if a["revision"] == 1}
    assert verify(federation.bucket, federation.bucket, "model.safetensors").difference is None
