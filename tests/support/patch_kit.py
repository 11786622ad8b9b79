"""Helpers for rounds that write a patch: a base, encoded deltas, and checks of the outputs."""

import hashlib
import json

import numpy as np
import safetensors.numpy
from support.encoded_updates import encoded_update
from support.round_kit import OUTPUT, PREFIX, document, keys_under, spec

from gradsharding._coordinator.rounds.state.output import read_output
from gradsharding_reducer.methods import METHODS

BASE = "models/0.safetensors"
STATE = "state/1/"
PATCH = OUTPUT + ".patch"


def model(seed, scale=1.0, rows=151):
    """Return a tensor that ends in a partial block, a small one and an integer."""
    random = np.random.default_rng(seed)
    return {
        "steps": np.array([7], np.int64),
        "layer.weight": (random.standard_normal((rows, 100)) * scale).astype("f4"),
        "layer.bias": (random.standard_normal(10) * scale).astype("f4"),
    }


def fill(bucket, encodings=("int8", "int4", None), rows=151):
    """Upload a base, and a delta in each encoding."""
    bucket.put(BASE, encoded_update(model(0, rows=rows), metadata={}))
    for number, encoding in enumerate(encodings):
        body = encoded_update(model(number + 1, 0.01, rows), {"layer.weight": encoding})
        bucket.put(f"{PREFIX}{number}.safetensors", body)


def patch_spec(method="FedAvg", patch="Int8", aggregation=(), **changes):
    changes = {"output_statePrefix": STATE, **changes}
    if METHODS[method].chooses:
        changes |= {"updates_minCount": 3, "updates_maxCount": 3}
    return spec(
        aggregation={"method": method, "base": {"key": BASE}, **dict(aggregation)},
        updates_content="Deltas",
        **({"output_patch": patch} if patch else {}),
        **changes,
    )


def output_keys(wanted):
    """Return the keys of a round's outputs, in the order of their completion."""
    states = wanted.state_keys(wanted.output.state_prefix).values()
    return [*states, wanted.output.patch_key, wanted.output.key]


def data_of(bucket, wanted):
    """Return each output without its header, which names the plan."""
    bodies = map(bucket.get, output_keys(wanted))
    return [body[8 + int.from_bytes(body[:8], "little") :] for body in bodies]


def rebuilt(bucket, key=PATCH):
    """Apply a patch of F32 tensors to the base that it names, without the product's code."""
    body = bucket.get(key)
    metadata = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])["__metadata__"]
    target = json.loads(metadata["gradsharding.patch"])
    assert bucket.stat(target["base"]["key"]).etag == target["base"]["etag"]
    base = safetensors.numpy.load(bucket.get(target["base"]["key"]))
    tensors = base | safetensors.numpy.load(body)
    for name, (encoding, _, shape) in json.loads(metadata["gradsharding.encoding"])[
        "tensors"
    ].items():
        blocks = tensors[name].reshape(-1, 260 if encoding == "int8" else 132)
        codes = blocks[:, 4:].view("i1")
        if encoding == "int4":
            codes = np.stack([codes << 4 >> 4, codes >> 4], axis=2).reshape(-1, 256)
        step = (codes * blocks[:, :4].copy().view("<f4").astype("f8")).ravel()[: base[name].size]
        tensors[name] = (base[name] + step.reshape(shape)).astype("f4")
    names = [name for name in json.loads(target["header"]) if name != "__metadata__"]
    header = len(target["header"]).to_bytes(8, "little") + target["header"].encode()
    return header + b"".join(tensors[name].tobytes() for name in names)


def assert_committed(bucket, wanted):
    """Assert that all outputs match the manifest and each other, and that nothing else remains."""
    *states, patch, key = keys = output_keys(wanted)
    stored = document(bucket, key + ".manifest.json")
    assert keys_under(bucket, key) == [key, key + ".manifest.json", patch]
    assert keys_under(bucket, wanted.output.state_prefix) == sorted(states)
    rows = [*stored["state"], stored["patch"], stored["output"] | {"parts": stored["parts"]}]
    assert [row["key"] for row in rows] == keys
    for row in rows:
        out, body, at = read_output(bucket, row["key"]), bucket.get(row["key"]), 0
        assert out.plan == (stored["round"], stored["plan"]["revision"], stored["plan"]["sha256"])
        assert (row["etag"], row.get("bytes", len(body))) == (out.info.etag, len(body))
        for part in row["parts"]:
            assert hashlib.sha256(body[at : at + part["bytes"]]).hexdigest() == part["sha256"]
            at += part["bytes"]
        assert at == len(body)
        assert bucket.list_uploads(row["key"]) == []
    assert rebuilt(bucket, patch) == bucket.get(key)


def assert_no_outputs(bucket, wanted, but=()):
    for key in output_keys(wanted):
        assert (bucket.stat(key) is not None) == (key in but), key
        assert bucket.list_uploads(key) == []
