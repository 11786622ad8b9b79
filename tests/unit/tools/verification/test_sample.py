"""A sample finds what is wrong in its parts, and claims nothing about the others."""

import json
from functools import partial
from random import Random

import numpy as np
import pytest
from support.command_fixtures import bucket, command, round_file, wired
from support.encoded_updates import DELTAS, encoded_update
from support.round_kit import OUTPUT, PREFIX, document, manifest, upload

from gradsharding import sdk
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.verification.sampling import Sample
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.errors.reason import Reason

__all__ = ["bucket", "command", "round_file", "wired"]

PART = 100
PARTS = 40
MODEL_BYTES = 4 * PART * PARTS
BASE = "base.safetensors"
CLIPPED = {"clipping": {"maxNorm": 1.0}, "base": {"key": BASE}}
KRUM = {"method": "Krum", "byzantine": 1}


def weights(seed, parts=PARTS):
    return np.random.default_rng(seed).standard_normal(PART * parts, np.float32)


@pytest.fixture
def finish(bucket, command, round_file, wired):
    """Return a function that runs a round of five updates, and returns its file."""
    wired["verify"] = partial(verify, block_elements=PART)

    def finish(base=None, **changes):
        upload(bucket, BASE, base or {"w": weights(9)}, prefix="")
        for number in range(5):
            upload(bucket, f"{number}.safetensors", {"w": weights(number)}, 10 + number)
        file = round_file(**changes)
        status, _, errors = command("run", file, "--no-wait")
        assert status == 0, errors
        return file

    return finish


def sampled(bucket, percent, seed=0, **options):
    random = Random(seed)
    return verify(
        bucket, bucket, OUTPUT, block_elements=PART, sample=percent, random=random, **options
    )


def flip(bucket, element):
    """Change the lowest bit of an element of the output. A second call restores it."""
    body = bytearray(bucket.get(OUTPUT))
    start = 8 + int.from_bytes(body[:8], "little")
    body[start + 4 * element] ^= 1
    bucket.put(OUTPUT, bytes(body))


class RecordedOutput:
    """A bucket that records which parts of the output are read."""

    def __init__(self, bucket):
        self._bucket = bucket
        self._start = 8 + int.from_bytes(bucket.get(OUTPUT)[:8], "little")
        self.parts = set()

    def __getattr__(self, name):
        return getattr(self._bucket, name)

    def read(self, key, start, *arguments):
        if key == OUTPUT and start >= self._start:
            self.parts.add((start - self._start) // (4 * PART))
        return self._bucket.read(key, start, *arguments)


def parts_read(bucket, **options):
    output = RecordedOutput(bucket)
    verify(bucket, output, OUTPUT, block_elements=PART, **options)
    return output.parts


def test_wrong_element_is_found_in_exactly_the_parts_that_are_claimed(bucket, finish):
    finish()
    claimed = sampled(bucket, 10).sample
    found = []
    for part in range(PARTS):
        element = part * PART + part
        flip(bucket, element)
        difference = sampled(bucket, 10).difference
        flip(bucket, element)
        if difference is not None:
            assert (difference.tensor, difference.position) == ("w", (element,))
            found.append(part)
    assert len(found) == 4
    assert claimed == Sample(10, 4 * PART * len(found), MODEL_BYTES)


def test_each_run_chooses_other_parts(bucket, finish):
    finish()
    # Two equal choices of 20 among 40 have a chance of 1 in 10^11.
    assert parts_read(bucket, sample=50) != parts_read(bucket, sample=50)


def test_tiny_share_checks_one_part(bucket, finish):
    finish()
    assert len(parts_read(bucket, sample=5e-324)) == 1


def test_trained_tensors_are_sampled_beside_a_large_copied_base(bucket, finish):
    base = {"frozen": weights(8, 10 * PARTS), "w": weights(9)}
    finish(base, aggregation=CLIPPED, updates_tensors={"exclude": ["frozen"]})
    # A sample of all parts together has exactly one trained part by chance, for 2 seeds in 5.
    for seed in range(12):
        parts = parts_read(bucket, sample=2.5, random=Random(seed))
        assert len(parts) == 11
        assert sum(part >= 10 * PARTS for part in parts) == 1, seed


def test_output_says_how_much_was_checked(command, finish):
    file = finish()
    status, out, _ = command("verify", file, "--sample", "11", "--json")
    found = json.loads(out)
    assert status == 0
    assert found["sample"] == {
        "requested_percent": 11,
        "checked_percent": 12.5,
        "checked_bytes": MODEL_BYTES // 8,
        "total_bytes": MODEL_BYTES,
        "trusted": [],
    }
    assert found["bytes_read"] == 6 * MODEL_BYTES // 8
    text = command("verify", file, "--sample", "11")[1]
    assert text.startswith("sample ")
    assert "12.5%" in text
    assert "identical" not in text


def test_difference_is_not_called_the_first_and_ends_the_count(bucket, command, finish):
    file = finish()
    for part in range(PARTS):
        flip(bucket, part * PART)
    status, out, _ = command("verify", file, "--sample", "50", "--json")
    found = json.loads(out)
    assert (status, found["reason"]) == (3, "Different")
    assert found["sample"]["checked_bytes"] == 0
    assert "first" not in found["message"]


def test_percentage_is_rounded_down():
    assert Sample(99.9, 10**12 - 1, 10**12).checked_percent == 99.99


@pytest.mark.parametrize(("aggregation", "trusted"), [(CLIPPED, "norms"), (KRUM, "selection")])
def test_trust_in_the_manifest_is_stated(command, finish, aggregation, trusted):
    file = finish(aggregation=aggregation, updates_minCount=5, updates_maxCount=5)
    # This share covers every part, but still does not measure the updates.
    found = json.loads(command("verify", file, "--sample", "99.9", "--json")[1])
    assert found["succeeded"]
    assert (found["sample"]["checked_percent"], found["sample"]["trusted"]) == (100, [trusted])
    assert trusted in found["message"]
    assert "identical" not in found["message"]
    whole = json.loads(command("verify", file, "--sample", "100", "--json")[1])
    plain = json.loads(command("verify", file, "--json")[1])
    assert whole["sample"]["trusted"] == []
    assert (whole["message"], whole["bytes_read"]) == (plain["message"], plain["bytes_read"])
    assert "sample" not in plain


@pytest.mark.parametrize("change", [{"factor": 0.5}, {"norm": None}, {"norm": -1.0, "factor": 1.0}])
def test_factor_must_follow_from_the_trusted_norm(bucket, finish, change):
    finish(aggregation=CLIPPED)
    edited = document(bucket)
    edited["participants"][0] |= change
    bucket.put(f"{OUTPUT}.manifest.json", json.dumps(edited).encode())
    with pytest.raises(RoundFailed) as caught:
        sampled(bucket, 10)
    assert caught.value.reason is Reason.MANIFEST_UNREADABLE


def test_round_with_noise_is_refused(bucket, finish, monkeypatch):
    secret = "s" * 64
    monkeypatch.setenv("GRADSHARDING_NOISE_SECRET", secret)
    finish(aggregation=CLIPPED | {"weighting": "Uniform", "noise": {"multiplier": 1.0}})
    with pytest.raises(ResourceError, match="noise"):
        sampled(bucket, 10, noise_secret=secret.encode())
    assert sampled(bucket, 100, noise_secret=secret.encode()).difference is None


def test_progress_of_a_sample_with_state_and_patch_ends_at_its_total(bucket, command, round_file):
    upload(bucket, BASE, {"w": weights(9, 50)}, prefix="")
    for number in range(2):
        body = encoded_update({"w": weights(number, 50)}, metadata={"num_examples": "1", **DELTAS})
        bucket.put(f"{PREFIX}{number}.safetensors", body)
    file = round_file(
        aggregation={"method": "FedAdam", "base": {"key": BASE}},
        updates_content="Deltas",
        output_patch="Int8",
        output_statePrefix="state/",
    )
    assert command("run", file, "--no-wait")[0] == 0
    progress = []
    verified = sampled(bucket, 30, watch=lambda *counts: progress.append(counts))
    assert verified.difference is None
    assert 30 <= verified.sample.checked_percent < 36
    assert progress[-1] == (verified.bytes_read, verified.bytes_read)


@pytest.mark.parametrize("value", ["0", "-5", "100.1", "nan", "inf"])
def test_command_rejects_invalid_percentage(command, round_file, value):
    status, _, errors = command("verify", round_file(), f"--sample={value}")
    assert status == 2
    assert "--sample" in errors
    assert value in errors


@pytest.mark.parametrize("value", [0, 101, True, "5", float("nan")])
def test_sdk_rejects_invalid_percentage(value):
    with pytest.raises(UsageError, match=r"^sample "):
        sdk.verify_round(manifest(), sample=value)
