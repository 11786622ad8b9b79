"""Rounds with norm clipping, which measure the norms first."""

import dataclasses
import json

import numpy as np
import pytest
from support.clipped_rounds import (
    BASE,
    EVERY,
    clipped,
    fill,
    results_of_every_cut,
    saved,
)
from support.inline_platform import InlinePlatform
from support.round_kit import (
    OUTPUT,
    PREFIX,
    SMALL,
    document,
    keys_under,
    make_round,
    output_tensors,
    run,
    spec,
    upload,
)
from support.sweeps import crossed, soak

from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.errors.reason import Reason


def go(bucket, platform, wanted, tuning=SMALL, **options):
    return run(make_round(bucket, spec=wanted, tuning=tuning, wait=False, **options), platform)


def norms_of(base, updates):
    return [
        np.sqrt(
            sum(
                ((values[name].astype(np.float64) - base[name]) ** 2).sum()
                for name in base
                if base[name].dtype.kind == "f"
            )
        )
        for values in updates
    ]


def test_clipped_mean_scales_updates_towards_base(bucket, platform):
    base, updates = fill(bucket)
    norms = norms_of(base, updates)
    assert norms[1] < 1.5 < norms[4]
    assert go(bucket, platform, clipped()).succeeded
    found = document(bucket)
    np.testing.assert_allclose([row["norm"] for row in found["participants"]], norms, rtol=1e-12)
    factors = [min(1.0, 1.5 / norm) for norm in norms]
    np.testing.assert_allclose(
        [row["factor"] for row in found["participants"]], factors, rtol=1e-12
    )
    assert found["clipping"] == {"maxNorm": 1.5}
    weights = np.arange(10, 16)
    for name, got in output_tensors(bucket).items():
        if name == "steps":
            assert got[0] == round((weights * np.arange(7, 13)).sum() / weights.sum())
            continue
        start = base[name].astype(np.float64)
        moved = [
            n * f * (values[name] - start)
            for n, f, values in zip(weights, factors, updates, strict=True)
        ]
        np.testing.assert_allclose(got, start + sum(moved) / weights.sum(), rtol=2e-7, atol=1e-9)
    assert verify(bucket, bucket, OUTPUT).difference is None


@crossed(content=["Weights", "Deltas"], method=EVERY)
def test_every_method_matches_reference(bucket, platform, method, content):
    fill(bucket, content=content)
    finished = go(bucket, platform, clipped(method, content=content))
    assert finished.succeeded, finished.message
    found = verify(bucket, bucket, OUTPUT)
    assert found.difference is None
    rows = document(bucket)["participants"]
    assert all(0 < row["factor"] <= 1 for row in rows)
    assert keys_under(bucket, OUTPUT) == [OUTPUT, OUTPUT + ".manifest.json"]


@pytest.mark.parametrize("method", [soak("FedAvg"), "FedAdam", soak("MultiKrum")])
def test_bits_are_independent_of_partitioning(bucket, platform, method):
    fill(bucket)
    assert len(results_of_every_cut(bucket, platform, method, clipped, go)) == 1


@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
def test_updates_within_limit_are_unchanged(bucket, platform, method):
    fill(bucket)
    assert go(bucket, platform, clipped(method, max_norm=1000)).succeeded
    long = {row["factor"] for row in document(bucket)["participants"]}
    assert long == {1.0}
    with_clipping = output_tensors(bucket)
    changes = (
        {"aggregation": {"method": "FedAdam", "base": {"key": BASE}} | EVERY["FedAdam"]}
        if method == "FedAdam"
        else {"aggregation": {}}
    )
    if method == "FedAdam":
        changes["output_statePrefix"] = "state/2/"
    plain = spec(output_key="round/plain.safetensors", **changes)
    assert go(bucket, platform, plain, uid="uid-2").succeeded
    for name, values in output_tensors(bucket, "round/plain.safetensors").items():
        assert with_clipping[name].tobytes() == values.tobytes(), name


def test_nan_is_found_while_measuring(bucket, platform):
    _, updates = fill(bucket)
    updates[3]["layer.weight"].flat[20_000] = np.nan
    upload(bucket, "3.safetensors", updates[3], 13)
    assert go(bucket, platform, clipped()).succeeded
    found = document(bucket)
    assert found["plan"]["revision"] == 2
    assert [row["key"] for row in found["excluded"]] == [PREFIX + "3.safetensors"]
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_infinity_is_found_while_folding_and_norms_are_kept(bucket, platform):
    _, updates = fill(bucket)
    updates[2]["layer.weight"].flat[20_000] = np.inf
    upload(bucket, "2.safetensors", updates[2], 12)
    assert go(bucket, platform, clipped()).succeeded
    found = document(bucket)
    assert found["plan"]["revision"] == 3
    assert [row["key"] for row in found["excluded"]] == [PREFIX + "2.safetensors"]
    assert sum(task.measure is not None for task in platform.tasks) == 2  # once for each shard
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_shared_infinity_adds_nothing_to_norm(bucket, platform):
    _, updates = fill(bucket)
    for i, values in enumerate(updates):
        values["layer.weight"].flat[5] = np.inf
        upload(bucket, f"{i}.safetensors", values, 10 + i)
    assert go(bucket, platform, clipped()).succeeded
    assert output_tensors(bucket)["layer.weight"].flat[5] == np.inf
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_rejects_non_finite_base(bucket, platform, value):
    base, _ = fill(bucket)
    base["layer.weight"].flat[5] = value
    bucket.put(BASE, saved(base))
    finished = go(bucket, platform, clipped())
    assert finished.reason is Reason.BASE_UNUSABLE
    assert "layer.weight" in finished.message


def test_failed_invocations_are_retried_in_both_revisions(bucket):
    fill(bucket)

    def script(task, number):
        if number in (1, 3, 5, 6):
            raise FunctionFailed("killed")
        return

    platform = InlinePlatform(bucket.origin, script)
    assert go(bucket, platform, clipped("FedAdam")).succeeded
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_verify_rejects_altered_norm(bucket, platform):
    fill(bucket)
    assert go(bucket, platform, clipped()).succeeded
    found = document(bucket)
    found["participants"][4]["norm"] /= 2
    bucket.put(OUTPUT + ".manifest.json", json.dumps(found).encode())
    with pytest.raises(RoundFailed, match=r"norm.*4\.safetensors"):
        verify(bucket, bucket, OUTPUT)


def test_reports_bytes_read(bucket, platform):
    base, _ = fill(bucket)
    assert go(bucket, platform, clipped()).succeeded
    size = sum(values.nbytes for values in base.values())
    assert (
        document(bucket)["bytes_read"] == size * 7 * 2
    )  # the updates and the base, in both passes
    reported = []
    found = verify(bucket, bucket, OUTPUT, lambda *of: reported.append(of))
    assert reported[-1] == (found.bytes_read, found.bytes_read)
    assert found.bytes_read == size * (7 * 2 + 1)


@pytest.mark.parametrize(
    ("changes", "pattern"),
    [
        (
            {"aggregation": {"clipping": {"maxNorm": 1}}},
            "aggregation.base.*required.*clipping",
        ),
        ({"aggregation": {"clipping": {"maxNorm": 0}}}, "maxNorm.*number"),
        ({"aggregation": {"clipping": {}}}, "maxNorm.*required"),
        (
            {
                "aggregation": {
                    "method": "FedMedian",
                    "weighting": "Uniform",
                    "clipping": {"maxNorm": 1},
                }
            },
            "clipping.*FedAvg.*MultiKrum.*FedMedian",
        ),
        ({"aggregation": {"base": {"key": BASE}}}, "aggregation.base.*only"),
    ],
)
def test_rejects_invalid_clipping_spec(changes, pattern):
    with pytest.raises(ResourceError, match=pattern):
        spec(**changes)


def test_clipping_changes_spec_digest():
    assert clipped().digest() != clipped(max_norm=2).digest()
    assert clipped().to_manifest()["spec"]["aggregation"]["clipping"] == {"maxNorm": 1.5}
    assert dataclasses.replace(clipped()).aggregation.max_norm == 1.5
