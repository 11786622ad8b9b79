"""Rounds with differential privacy: clipped, equally weighted updates plus noise."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.clipped_rounds import BASE, clipped, fill, results_of_every_cut, saved
from support.inline_platform import InlinePlatform
from support.round_kit import (
    OUTPUT,
    PREFIX,
    document,
    make_round,
    output_tensors,
    run,
    tensors,
    upload,
    upload_checkpoint,
)
from support.sweeps import crossed

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import TimedOut
from gradsharding._tools.verification.verify import verify
from gradsharding.api.spec import parse_round
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import ReduceTask

SECRET = b"sixteen and more characters"
METHODS = ("FedAvg", "FedAvgM", "FedAdam")


def noisy(method="FedAvg", multiplier=0.5, **changes):
    wanted = clipped(method, **changes)
    manifest = wanted.to_manifest()
    manifest["spec"]["aggregation"] |= {
        "weighting": "Uniform",
        "noise": {"multiplier": multiplier, "secretName": "noise"},
    }
    return parse_round(manifest)


def go(bucket, platform, wanted, tuning=None, secret=SECRET, uid="uid-1"):
    tuning = tuning or Tuning(min_part=4096)
    round_ = make_round(bucket, uid, spec=wanted, tuning=tuning, wait=False)
    return run(round_, platform, noise_secret=secret)


@crossed(content=["Weights", "Deltas"], method=METHODS)
def test_noisy_round_matches_reference(bucket, platform, method, content):
    fill(bucket, content=content)
    assert go(bucket, platform, noisy(method, content=content)).succeeded
    found = document(bucket)
    assert found["noise"] == {"multiplier": 0.5, "sigma": 0.5 * 1.5 / 6, "freezes_integers": True}
    assert verify(bucket, bucket, OUTPUT, noise_secret=SECRET).difference is None
    assert verify(bucket, bucket, OUTPUT, noise_secret=SECRET[::-1]).difference is not None


def test_noise_has_declared_sigma(bucket, platform):
    fill(bucket)
    assert go(bucket, platform, noisy()).succeeded
    with_noise = output_tensors(bucket)["layer.weight"].astype(np.float64)
    plain = noisy().to_manifest()
    del plain["spec"]["aggregation"]["noise"]
    plain["spec"]["output"]["key"] = "round/plain.safetensors"
    assert go(bucket, platform, parse_round(plain), uid="uid-2").succeeded
    without = output_tensors(bucket, "round/plain.safetensors")
    noise = (with_noise - without["layer.weight"]).reshape(-1)
    assert abs(noise.std() / 0.125 - 1) < 5 / np.sqrt(2 * len(noise))
    assert output_tensors(bucket)["steps"] == output_tensors(bucket, BASE)["steps"]


def test_unselected_tensors_get_no_noise_and_change_seed(bucket, platform):
    """With equal noise, the difference of two selections would reveal the effect of clipping."""
    base, _ = fill(bucket)
    found = []
    for number, name in enumerate(("steps", "layer.bias")):
        key = f"{number}.safetensors"
        wanted = noisy(updates_tensors={"exclude": [name]}, output_key=key)
        assert go(bucket, platform, wanted, uid=key).succeeded
        assert verify(bucket, bucket, key, noise_secret=SECRET).difference is None
        found.append(output_tensors(bucket, key))
        assert found[-1][name].tobytes() == base[name].tobytes()
    difference = found[0]["layer.weight"] - found[1]["layer.weight"]
    assert difference.std() > 0.125


@pytest.mark.parametrize("method", ["FedAvg", "FedAdam"])
def test_bits_are_independent_of_partitioning_and_uid(bucket, platform, method):
    fill(bucket)
    assert len(results_of_every_cut(bucket, platform, method, noisy, go)) == 1


def test_retry_adds_same_noise(bucket):
    fill(bucket)

    def script(task, number):
        if number in (3, 5):
            raise TimedOut("late")
        return

    assert go(bucket, InlinePlatform(bucket.origin, script), noisy()).succeeded
    assert verify(bucket, bucket, OUTPUT, noise_secret=SECRET).difference is None


def noise_of(bucket, platform, number, **changes):
    """Run a noisy round and return one flattened output tensor."""
    wanted = noisy(output_key=f"round/{number}.safetensors", **changes)
    assert go(bucket, platform, wanted, uid=f"uid-{number}").succeeded
    return output_tensors(bucket, f"round/{number}.safetensors")["layer.weight"].reshape(-1)


def test_noise_repeats_only_for_identical_inputs(bucket, platform):
    base, updates = fill(bucket)
    first = noise_of(bucket, platform, 1)
    assert noise_of(bucket, platform, 2).tobytes() == first.tobytes()
    doubled = noise_of(bucket, platform, 3, multiplier=1.0)
    updates[5]["layer.weight"].flat[0] += np.float32(1e-3)
    upload(bucket, "5.safetensors", updates[5], 15)
    other = noise_of(bucket, platform, 4)
    start = base["layer.weight"].reshape(-1).astype(np.float64)
    for changed in (doubled, other):
        correlation = np.corrcoef(first - start, changed - start)[0, 1]
        assert abs(correlation) < 0.1


def test_secret_is_not_in_plan_task_or_manifest(bucket, platform):
    fill(bucket)
    seen = []
    platform._script = lambda task, number: seen.append(task) or None
    assert go(bucket, platform, noisy()).succeeded
    assert all(SECRET not in task.to_json() for task in seen)
    (key,) = {task.noise.key for task in seen if task.noise}
    for info in bucket.list(""):
        body = bucket.get(info.key)
        assert SECRET not in body
        assert key.encode() not in body
    folding = next(task for task in seen if task.noise)
    assert ReduceTask.from_json(folding.to_json()) == folding
    assert all(task.noise is None for task in seen if task.measure)


def test_round_requires_noise_secret(bucket, platform):
    fill(bucket)
    with pytest.raises(ResourceError, match=r"noise.*secret"):
        go(bucket, platform, noisy(), secret=None)


def test_verify_requires_noise_secret(bucket, platform):
    fill(bucket)
    assert go(bucket, platform, noisy()).succeeded
    with pytest.raises(RoundFailed) as failed:
        verify(bucket, bucket, OUTPUT)
    assert failed.value.reason is Reason.NOISE_SECRET_NEEDED


def test_verify_detects_altered_multiplier(bucket, platform):
    fill(bucket)
    assert go(bucket, platform, noisy()).succeeded
    found = document(bucket)
    found["noise"]["multiplier"] = 0.25
    bucket.put(OUTPUT + ".manifest.json", json.dumps(found).encode())
    assert verify(bucket, bucket, OUTPUT, noise_secret=SECRET).difference is not None


def test_exclusion_changes_sigma(bucket, platform):
    base, updates = fill(bucket)
    updates[2]["layer.weight"].flat[9] = np.inf
    upload(bucket, "2.safetensors", updates[2], 12)
    assert go(bucket, platform, noisy()).succeeded
    found = document(bucket)
    assert [row["key"] for row in found["excluded"]] == [PREFIX + "2.safetensors"]
    assert found["noise"]["sigma"] == 0.5 * 1.5 / 5
    assert verify(bucket, bucket, OUTPUT, noise_secret=SECRET).difference is None
    assert saved(base) == bucket.get(BASE)


def test_deltas_get_same_noise_for_any_method(bucket, platform):
    """Otherwise averaging both models would reduce the noise."""
    fill(bucket, content="Deltas")
    # Without a base the output omits integers, and another layout gets other noise.
    for key in [BASE, *(info.key for info in bucket.list(PREFIX))]:
        values = output_tensors(bucket, key)
        del values["steps"]
        bucket.put(key, saved(values))
    keys = set()
    platform._script = lambda task, number: keys.add(task.noise and task.noise.key) and None
    for number, method in enumerate(("FedAvg", "FedAvgM")):
        changes = {"output_key": f"round/{number}.safetensors", "content": "Deltas"}
        assert go(bucket, platform, noisy(method, **changes), uid=f"uid-{number}").succeeded
    assert len(keys - {None}) == 1


def test_empty_tensors_across_files_do_not_change_noise(bucket, platform):
    """They share one offset, in file order, whereas readers of the output sort them by name."""
    for client in range(5):
        weight, empty = tensors(client)["layer.weight"], np.zeros((0, 2), np.float32)
        # Of three files the first ends with z, and the second begins with a.
        values = {"m": weight, "a": empty, "o": weight, "z": empty, "n": weight}
        upload_checkpoint(bucket, f"client-{client}", values)
    assert go(bucket, platform, noisy(content="Deltas")).succeeded
    assert verify(bucket, bucket, OUTPUT, noise_secret=SECRET).difference is None


def test_client_metadata_is_not_published(bucket, platform):
    _, updates = fill(bucket)
    told = {"num_examples": "15", "site": "hospital-7", "format": "np"}
    bucket.put(PREFIX + "5.safetensors", safetensors.numpy.save(updates[5], told))
    assert go(bucket, platform, noisy()).succeeded
    with_noise = bucket.get(OUTPUT)[:4096]
    assert b"hospital-7" not in with_noise
    assert b'"format":"pt"' in with_noise
