"""Run the masked updates example through rounds with the real reducer."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.round_fixtures import bucket, platform, store  # noqa: F401 - fixtures
from support.round_kit import OUTPUT, make_round, output_tensors, run, spec, upload

sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "masked_updates"))

import masking
from masking import SCALE, Masker, dequantise, quantise

SUM = {"method": "ModularSum", "weighting": "Uniform", "invalidUpdatePolicy": "Fail"}
NAMES = [f"hospital-{i}" for i in range(5)]


def federation():
    """Return all clients' values, weights and masked updates."""
    random = np.random.default_rng(0)
    values = {
        name: {
            "w": random.standard_normal((60, 50)).astype(np.float32),
            "b": random.standard_normal(50).astype(np.float16),
        }
        for name in NAMES
    }
    weights = {name: 10 + i for i, name in enumerate(NAMES)}
    maskers = {name: Masker(name, "round-7") for name in NAMES}
    keys = {name: masker.public_key for name, masker in maskers.items()}
    sent = {
        name: maskers[name].mask(quantise(values[name], len(NAMES), weights[name]), keys)
        for name in NAMES
    }
    return values, weights, sent


def go(bucket, platform, sent):  # noqa: F811
    for name, hidden in sent.items():
        upload(bucket, f"{name}.safetensors", hidden)
    wanted = spec(aggregation=SUM, updates_minCount=len(NAMES))
    return run(make_round(bucket, wait=False, spec=wanted), platform)


def test_masked_sum_equals_weighted_mean(bucket, platform):  # noqa: F811
    values, weights, sent = federation()
    assert go(bucket, platform, sent).succeeded
    mean = dequantise(output_tensors(bucket), sum(weights.values()))
    for tensor in ("w", "b"):
        wanted = sum(weights[n] * values[n][tensor].astype(np.float64) for n in NAMES) / sum(
            weights.values()
        )
        assert np.abs(mean[tensor] - wanted).max() <= len(NAMES) / 2 / SCALE / sum(weights.values())


def test_missing_client_fails_round_and_reveals_nothing(bucket, platform):  # noqa: F811
    values, weights, sent = federation()
    del sent[NAMES[2]]
    finished = go(bucket, platform, sent)
    assert finished.reason == "QuorumNotMet"
    assert bucket.stat(OUTPUT) is None
    left = sum((hidden["w"] for hidden in sent.values()), start=np.zeros((60, 50), np.uint32))
    clear = sum(quantise(values[name], 5, weights[name])["w"] for name in sent)
    assert np.mean(left == clear) < 0.01
    # As random as the streams: each bit is set in about half of 3,000 elements (five sigma).
    for seen in (*(hidden["w"] for hidden in sent.values()), left):
        for bit in range(32):
            assert abs(np.mean(seen >> bit & 1) - 0.5) < 5 * 0.5 / np.sqrt(seen.size)


def test_rejects_out_of_range_values():
    assert quantise({"w": np.array([6553.0], np.float32)}, 5)["w"].dtype == np.uint32
    for value in (6554.0, np.nan, np.inf):
        with pytest.raises(ValueError, match="w has a value"):
            quantise({"w": np.array([value], np.float32)}, 5)


def test_scalar_is_masked():
    one, other = Masker("a", "round 7"), Masker("b", "round 7")
    keys = {client.name: client.public_key for client in (one, other)}
    update = quantise({"steps": np.asarray(3.0, np.float32)}, 1)
    hidden = [client.mask(update, keys)["steps"] for client in (one, other)]
    assert update["steps"] not in hidden
    assert hidden[0] + hidden[1] == np.uint32(2 * update["steps"])


def test_mask_differs_between_rounds():
    random = np.random.default_rng(1).standard_normal((20, 20)).astype(np.float32)
    update = quantise({"w": random}, 2)
    seen = []
    for name in ("round-1", "round-2"):
        one, other = Masker("a", name), Masker("b", name)
        keys = {"a": one.public_key, "b": other.public_key}
        seen.append(one.mask(update, keys)["w"])
    assert np.mean(seen[0] == seen[1]) < 0.05


@pytest.mark.server
@pytest.mark.timeout(180)
def test_example_prints_documented_result():
    program = [sys.executable, Path(masking.__file__).with_name("hospitals.py")]
    ran = subprocess.run(program, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "the mean is accurate to within " in ran.stdout
    assert "QuorumNotMet" in ran.stdout
