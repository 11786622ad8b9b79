"""Verify rounds whose model has normalization statistics and quantized tensors."""

import json

import pytest
from support.role_models import (
    CLIPPING,
    NOISE,
    QUANTIZED,
    SECRET,
    STATISTICS,
    aggregate,
    changes,
    fill,
    model,
)
from support.round_kit import OUTPUT, PREFIX, checkpoint

from gradsharding._tools.verification.verify import verify
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata.content import CONTENT

MANIFEST = OUTPUT + ".manifest.json"
ROUNDS = {
    "mean": changes(),
    "median": changes("FedMedian", weighting="Uniform"),
    "bulyan": changes("Bulyan", weighting="Uniform", byzantine=1),
    "clipped-krum": changes("MultiKrum", keep=3, **CLIPPING),
    "adam": changes("FedAdam"),
    "adam-deltas": changes("FedAdam", deltas=True),
    "clipped-adam": changes("FedAdam", **CLIPPING),
    "clipped-momentum-deltas": changes("FedAvgM", deltas=True, serverLearningRate=3, **CLIPPING),
    "noise": changes(**NOISE),
    "noise-deltas": changes(deltas=True, **NOISE),
    "noise-adam": changes("FedAdam", **NOISE),
    "noise-adam-deltas": changes("FedAdam", deltas=True, **NOISE),
}


def check(bucket, watch=lambda _read, _total: None):
    return verify(bucket, bucket, OUTPUT, watch, noise_secret=SECRET, block_elements=1500)


def flip(bucket, key, name):
    """Change the first element of a tensor."""
    body = bytearray(bucket.get(key))
    start = 8 + int.from_bytes(body[:8], "little")
    body[start + json.loads(body[8:start])[name]["data_offsets"][0]] ^= 1
    bucket.put(key, bytes(body))


@pytest.mark.parametrize("name", ROUNDS)
def test_output_matches_reference(bucket, platform, name):
    fill(bucket, deltas=ROUNDS[name]["updates_content"] == "Deltas")
    document = aggregate(bucket, platform, **ROUNDS[name])
    assert document["buffers"] == {"patterns": None, "tensors": STATISTICS}
    assert document["quantized"] == {"tensors": QUANTIZED}
    progress = []
    verified = check(bucket, lambda read, total: progress.append((read, total)))
    assert verified.difference is None
    assert progress[-1] == (verified.bytes_read, verified.bytes_read)


@pytest.mark.parametrize(
    ("patterns", "tensors"), [([], []), (["bn.w*", "*_var"], ["bn.running_var", "bn.weight"])]
)
def test_manifest_records_buffers(bucket, platform, patterns, tensors):
    fill(bucket, packed=False)
    document = aggregate(bucket, platform, **changes("FedAdam", buffers=patterns))
    assert document["buffers"] == {"patterns": patterns, "tensors": tensors}
    assert "quantized" not in document
    assert check(bucket).difference is None


def test_manifest_without_records_treats_statistics_as_weights(bucket, platform):
    fill(bucket, packed=False)
    document = dict(aggregate(bucket, platform, **changes("FedAdam", buffers=[], **NOISE)))
    del document["buffers"]
    bucket.put(MANIFEST, json.dumps(document).encode())
    assert check(bucket).difference is None


@pytest.mark.parametrize("name", ["adam", "noise-adam"])
def test_changed_tensor_is_found(bucket, platform, name):
    fill(bucket)
    aggregate(bucket, platform, **ROUNDS[name])
    for key, label in ((OUTPUT, ""), ("state/1/momentum.safetensors", "momentum of ")):
        for tensor in ("bn.running_var", "proj.scales"):
            flip(bucket, key, tensor)
            assert check(bucket).difference.tensor == label + tensor
            flip(bucket, key, tensor)


def test_modified_records_are_rejected(bucket, platform):
    fill(bucket)
    document = aggregate(bucket, platform, **ROUNDS["mean"])
    for record in (
        {"buffers": ["bn.running_var"]},
        {"buffers": {"tensors": [["bn.running_var"]]}},
        {"buffers": {"tensors": ["unknown"]}},
        {"buffers": {"tensors": ["bn.num_batches_tracked"]}},
        {"quantized": {"tensors": ["bn.bias"]}},
    ):
        bucket.put(MANIFEST, json.dumps(document | record).encode())
        with pytest.raises(RoundFailed) as caught:
            check(bucket)
        assert caught.value.reason == Reason.MANIFEST_UNREADABLE, record


def put_delta(bucket, seed):
    """Store a delta as diffusers would, with the mark only in its index."""
    values = model(seed, deltas=True, packed=False)
    for name, body in checkpoint(values, files=2).items():
        stored = body.replace(b'"model-', b'"diffusion_pytorch_model-')
        if name.endswith(".json"):
            index = json.loads(stored)
            index["metadata"][CONTENT] = "Deltas"
            stored = json.dumps(index).encode()
        bucket.put(f"{PREFIX}{seed}/diffusion_pytorch_{name}", stored)


def test_split_output_with_content_mark_verifies(bucket, platform):
    for seed in range(1, 8):
        put_delta(bucket, seed)
    key = OUTPUT + ".index.json"
    fields = changes(deltas=True) | {"output_key": key, "output_split": "AsUpdates"}
    first, _ = aggregate(bucket, platform, **fields)["files"]
    assert CONTENT.encode() in bucket.get(first["key"])
    assert verify(bucket, bucket, key).difference is None
