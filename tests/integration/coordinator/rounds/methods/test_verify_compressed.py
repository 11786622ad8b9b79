"""Verify real rounds with mixed dtypes, encoded updates, a base for deltas, and patches."""

import json
import tracemalloc

import numpy as np
import pytest
import safetensors.numpy
from support.encoded_updates import BF16, DELTAS, encoded_checkpoint, encoded_update
from support.role_models import BASE, CLIPPING, NOISE, SECRET, aggregate
from support.round_kit import OUTPUT, PREFIX
from support.soak_cases import soak_except
from support.sweeps import crossed, soak

from gradsharding._tools.verification.verify import verify
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.quantization import quantize

MANIFEST, PATCH = OUTPUT + ".manifest.json", OUTPUT + ".patch"
RESIDUAL = "state/1/residual.safetensors"
UNIFORM = {"weighting": "Uniform"}
METHODS = {
    "FedAvg": {},
    "FedMedian": UNIFORM,
    "FedTrimmedAvg": UNIFORM | {"beta": 0.2},
    "Krum": {"byzantine": 1},
    "MultiKrum": {"byzantine": 1, "keep": 3},
    "Bulyan": UNIFORM | {"byzantine": 1},
    "FedAvgM": {"serverMomentum": 0.9, "nesterov": True},
    "FedAdagrad": {},
    "FedAdam": {},
    "FedYogi": {},
}
OPTIMIZERS = ("FedAvgM", "FedAdagrad", "FedAdam", "FedYogi")
ROUNDS = {name: {"method": name} | settings for name, settings in METHODS.items()} | {
    "clipped": {"method": "FedAvg"} | CLIPPING,
    "clipped-krum": {"method": "MultiKrum", "keep": 3} | CLIPPING,
    "noise": {"method": "FedAvg"} | NOISE,
    "noise-adam": {"method": "FedAdam"} | NOISE,
}
PATCHED = ("FedAvg", "FedMedian", "MultiKrum", "FedAvgM", "noise-adam")
"""One round of each kind. The others are verified with a base or patches only by `make soak`."""
# No size is a multiple of a quantization block, and "a" and "b" are adjacent in one run.
FLOATS = {
    "a": ("f4", (50, 90)),
    "b": ("f4", (4100,)),
    "bias": ("f4", (300,)),
    "bn.running_var": ("f4", (4200,)),
    "brain": (BF16, (4300,)),
    "half": ("f2", (4400,)),
    "double": ("f8", (4097,)),
}
LARGE = ("a", "b", "brain", "half", "double")
ENCODINGS = [
    dict.fromkeys(LARGE, "int8"),
    dict.fromkeys(LARGE, "int4"),
    dict.fromkeys(("a", "b", "double"), "bf16"),
    {},
    {"a": "int4", "b": "bf16", "bias": "int8", "bn.running_var": "int8"},
]


def tensors(seed):
    """Return the base (seed 0) or a delta. Later clients have longer deltas."""
    random, scale = np.random.default_rng(seed), 0.004 * seed or 1.0
    values = {
        name: (random.standard_normal(shape) * scale).astype(dtype)
        for name, (dtype, shape) in FLOATS.items()
    }
    return values | {
        "empty": np.zeros((0, 3), "f4"),
        "steps": np.array([100 + seed]),
        "mask": np.array([True, False]),
        "proj.qweight": np.arange(64, dtype="i4").reshape(8, 8),
        "proj.scales": np.ones((1, 8), "f4"),
    }


def fill(bucket, encoded=True, change=lambda values, _seed: values):
    """Upload a base and seven updates, which differ in dtypes, encodings, order and files."""
    bucket.put(BASE, encoded_update(change(tensors(0), 0), metadata={}))
    for seed in range(1, 8):
        values = change(tensors(seed), seed)
        encodings = ENCODINGS[seed % 5] if encoded else {}
        if seed in (3, 6):
            values |= {"b": values["b"].astype(BF16), "half": values["half"].astype("f8")}
        if seed == 5:
            values = dict(reversed(values.items()))
        metadata = {
            "num_examples": str(seed),
            **(DELTAS if encoded else dict.fromkeys(DELTAS, "Weights")),
        }
        if seed == 1:
            halves = [dict(list(values.items())[i::2]) for i in (0, 1)]
            for name, body in encoded_checkpoint(halves, encodings, metadata).items():
                bucket.put(f"{PREFIX}1/{name}", body)
        else:
            bucket.put(f"{PREFIX}{seed}.safetensors", encoded_update(values, encodings, metadata))


def run_round(bucket, platform, name, patch=None, *, base=True, content="Deltas", **fields):
    aggregation = ROUNDS[name] | ({"base": {"key": BASE}} if base else {})
    if patch or aggregation["method"] in OPTIMIZERS:
        fields.setdefault("output_statePrefix", "state/1/")
    document = aggregate(
        bucket,
        platform,
        aggregation=aggregation | fields.pop("aggregation", {}),
        updates_content=content,
        updates_minCount=7,
        updates_maxCount=7,
        **({"output_patch": patch} if patch else {}),
        **fields,
    )
    assert not document["excluded"]
    return document


def check(bucket, key=OUTPUT, block_elements=1500, threads=None):
    """Verify a round. If it is equal, the progress must end at its announced total."""
    progress = []
    verified = verify(
        bucket,
        bucket,
        key,
        lambda *counts: progress.append(counts),
        noise_secret=SECRET,
        block_elements=block_elements,
        threads=threads,
    )
    if verified.difference is None:
        assert progress[-1] == (verified.bytes_read, verified.bytes_read)
    return verified.difference


def flip(bucket, key, name, offset):
    """Change the lowest bit of one byte of a tensor. A second call restores it."""
    body = bytearray(bucket.get(key))
    start = 8 + int.from_bytes(body[:8], "little")
    body[start + json.loads(body[8:start])[name]["data_offsets"][0] + offset] ^= 1
    bucket.put(key, bytes(body))


@pytest.mark.parametrize("name", soak_except(ROUNDS, "FedAvg", "noise-adam"))
def test_base_plus_aggregate_matches(bucket, platform, name):
    fill(bucket)
    document = run_round(bucket, platform, name)
    assert any("bytes" in row for row in document["participants"])
    assert check(bucket) is None


@pytest.mark.parametrize(
    ("number", "name"), [case if case[1] in PATCHED else soak(*case) for case in enumerate(ROUNDS)]
)
def test_two_rounds_with_patches_match(bucket, platform, number, name):
    patch = ("Int8", "Int4")[number % 2]
    fill(bucket)
    run_round(bucket, platform, name, patch)
    assert check(bucket) is None
    second = {"output_key": "second/model.safetensors", "output_statePrefix": "state/2/"}
    previous = {"base": {"key": OUTPUT}, "state": {"prefix": "state/1/"}}
    document = run_round(bucket, platform, name, patch, aggregation=previous, **second)
    assert "residual" in document["state_before"]
    assert check(bucket, second["output_key"], 1 << 20) is None


@pytest.mark.parametrize(
    "name", soak_except(["FedAvg", "FedMedian", "Bulyan", "noise"], "FedAvg", "Bulyan")
)
def test_encoded_deltas_without_a_base_match(bucket, platform, name):
    fill(bucket)
    run_round(bucket, platform, name, base=False)
    assert check(bucket) is None


@pytest.mark.parametrize(
    "name",
    soak_except(
        ["FedAvg", "FedTrimmedAvg", "MultiKrum", "FedAdam", "clipped"], "FedTrimmedAvg", "FedAdam"
    ),
)
def test_weights_of_mixed_dtypes_match(bucket, platform, name):
    fill(bucket, encoded=False)
    run_round(bucket, platform, name, base=name in ("FedAdam", "clipped"), content="Weights")
    assert check(bucket) is None


def test_patch_of_selected_tensors_matches(bucket, platform):
    fill(bucket)
    run_round(bucket, platform, "FedAvg", "Int4", updates_tensors={"exclude": ["b", "half"]})
    assert not {"b", "half"} & dict(safetensors.deserialize(bucket.get(PATCH))).keys()
    assert check(bucket) is None


def test_first_patch_after_rounds_without_one_matches(bucket, platform):
    fill(bucket)
    run_round(bucket, platform, "FedAdam")
    second = {"output_key": "second/model.safetensors", "output_statePrefix": "state/2/"}
    previous = {"base": {"key": OUTPUT}, "state": {"prefix": "state/1/"}}
    document = run_round(bucket, platform, "FedAdam", "Int8", aggregation=previous, **second)
    assert len(document["state_before"]) == 2
    assert check(bucket, second["output_key"]) is None


@crossed(name=["FedAvg", "FedMedian", "FedAdam"], patch=[None, "Int4", "Int1"])
def test_infinities_match(bucket, platform, name, patch):
    def with_infinities(values, seed):
        values["a"][:6] = 0.0  # a block whose scale is zero
        if seed:
            values["small"] = np.array([np.inf, -np.inf, 0.25, -0.0], "f4")
        else:
            values["small"] = np.array([1.0, np.inf, -np.inf, -0.0], "f4")
            values["a"][7, 7] = -np.inf
        return values

    fill(bucket, change=with_infinities)
    run_round(bucket, platform, name, patch)
    assert check(bucket) is None


@pytest.mark.parametrize(("patch", "block", "per_byte"), [("Int8", 260, 1), ("Int4", 132, 2)])
def test_changed_byte_is_located(bucket, platform, patch, block, per_byte):
    fill(bucket)
    run_round(bucket, platform, "FedAvgM", patch)
    changes = [
        (PATCH, "b", 7 * block + 4 + 5, "patch of b", (7 * 256 + 5 * per_byte,), "code "),
        (PATCH, "a", 6 * block + 1, "patch of a", divmod(6 * 256, 90), "scale "),
        (PATCH, "b", 17 * block - 1, "patch of b", (4099,), "padding code "),
        (PATCH, "bn.running_var", 8, "patch of bn.running_var", (2,), ""),
        (PATCH, "steps", 0, "patch of steps", (0,), ""),
        (RESIDUAL, "half", 4 * 4000, "residual of half", (4000,), ""),
        (RESIDUAL, "bn.running_var", 0, "residual of bn.running_var", (0,), ""),
        (OUTPUT, "brain", 2 * 2000, "brain", (2000,), ""),
    ]
    for key, name, offset, label, position, kind in changes:
        flip(bucket, key, name, offset)
        found = check(bucket)
        assert (found.tensor, found.position) == (label, position)
        assert found.output.startswith(kind)
        assert found.output != found.reference
        flip(bucket, key, name, offset)
    assert check(bucket) is None


def fill_int1(bucket, has_16_bits):
    omitted = () if has_16_bits else ("brain", "half")
    large = [name for name in LARGE if name not in omitted]
    for seed in range(8):
        values = {name: array for name, array in tensors(seed).items() if name not in omitted}
        if seed == 0:
            values["a"][7, 7] = -np.inf
            bucket.put(BASE, encoded_update(values, metadata={}))
            continue
        stored = {name: quantize("int1", values[name].astype("f8").ravel()) for name in large}
        body = encoded_update(values, dict.fromkeys(large, "int1"), stored=stored)
        bucket.put(f"{PREFIX}{seed}.safetensors", body)


@pytest.mark.parametrize("has_16_bits", [False, True])
@pytest.mark.parametrize("name", ["FedAvg", "FedAdam", "FedMedian"])
def test_two_int1_rounds_match(bucket, platform, name, has_16_bits):
    fill_int1(bucket, has_16_bits)
    run_round(bucket, platform, name, "Int1")
    assert check(bucket) is None
    second = {"output_key": "second/model.safetensors", "output_statePrefix": "state/2/"}
    previous = {"base": {"key": OUTPUT}, "state": {"prefix": "state/1/"}}
    document = run_round(bucket, platform, name, "Int1", aggregation=previous, **second)
    assert ("residual" in document["state_before"]) == has_16_bits
    assert check(bucket, second["output_key"], 1 << 20) is None


def test_changed_pattern_scale_or_sign_of_int1_is_located(bucket, platform):
    fill_int1(bucket, has_16_bits=False)
    run_round(bucket, platform, "FedAvg", "Int1")
    for block, byte in [(3, 0), (7, 1), (16, 35)]:
        flip(bucket, PATCH, "b", 36 * block + byte)
        found = check(bucket)
        assert (found.tensor, found.position) == ("patch of b", (256 * block,))
        assert found.output != found.reference
        flip(bucket, PATCH, "b", 36 * block + byte)


def test_manifest_cannot_hide_a_changed_int1_residual(bucket, platform):
    fill_int1(bucket, has_16_bits=True)
    document = run_round(bucket, platform, "FedAvg", "Int1")
    flip(bucket, RESIDUAL, "half", 0)
    assert check(bucket).tensor == "residual of half"
    bucket.put(MANIFEST, json.dumps(document | {"state": []}).encode())
    with pytest.raises(RoundFailed) as failure:
        check(bucket)
    assert failure.value.reason == Reason.MANIFEST_UNREADABLE


def test_changed_patch_header_is_rejected(bucket, platform):
    fill(bucket)
    run_round(bucket, platform, "FedAvg", "Int8")
    body = bucket.get(PATCH)
    changes = [
        (b"models/0", b"models/9", "another base"),
        (b"data_offsets\\\\", b"data_offsetz\\\\", "another header"),
        (b"[50,90]]", b"[90,50]]", "encodings"),
        (b'"gradsharding.patch"', b'"gradsharding.match"', "not a patch"),
    ]
    for old, new, problem in changes:
        assert old in body
        bucket.put(PATCH, body.replace(old, new, 1))
        with pytest.raises(RoundFailed, match=problem) as failure:
            check(bucket)
        assert failure.value.reason == Reason.FOREIGN_OUTPUT


@pytest.mark.parametrize("key", [PATCH, RESIDUAL])
def test_missing_output_is_reported(bucket, platform, key):
    fill(bucket)
    run_round(bucket, platform, "FedAvg", "Int8")
    bucket.delete([key])
    with pytest.raises(RoundFailed, match=key) as failure:
        check(bucket)
    assert failure.value.reason == Reason.NO_OUTPUT


def test_changed_manifest_is_rejected(bucket, platform):
    fill(bucket)
    run_round(bucket, platform, "clipped-krum", "Int8")
    text = bucket.get(MANIFEST)
    changes = [
        (lambda it: it["patch"].update(encoding="int2"), Reason.MANIFEST_UNREADABLE),
        (lambda it: it["patch"].update(encoding="int4"), Reason.FOREIGN_OUTPUT),
        (lambda it: it.update(content="Weights"), Reason.MANIFEST_UNREADABLE),
        (lambda it: it.update(state=[]), Reason.MANIFEST_UNREADABLE),
        (lambda it: it["participants"][0].update(norm=1.0), Reason.MANIFEST_UNREADABLE),
        (lambda it: it["unchosen"][0].update(score=1.0), Reason.MANIFEST_UNREADABLE),
        (lambda it: it["participants"][0].pop("bytes"), Reason.UPDATE_UNREADABLE),
    ]
    for change, reason in changes:
        document = json.loads(text)
        change(document)
        bucket.put(MANIFEST, json.dumps(document).encode())
        with pytest.raises(RoundFailed) as failure:
            check(bucket)
        assert failure.value.reason == reason


def test_memory_does_not_grow_with_a_tensor(bucket, platform):
    values = {"w": np.random.default_rng(0).standard_normal(1 << 20, "f4")}
    bucket.put(BASE, encoded_update(values, metadata={}))
    for number in range(7):
        bucket.put(f"{PREFIX}{number}.safetensors", encoded_update(values, {"w": "int4"}))
    run_round(bucket, platform, "clipped", "Int4")
    tracemalloc.start()
    try:
        # Each thread holds a block, and their default number depends on the machine.
        assert check(bucket, block_elements=8192, threads=1) is None
        assert tracemalloc.get_traced_memory()[1] < values["w"].nbytes / 2
    finally:
        tracemalloc.stop()
