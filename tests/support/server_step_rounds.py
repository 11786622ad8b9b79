"""Rounds with a base model and a server optimizer."""

import numpy as np
from support.round_kit import (
    OUTPUT,
    PREFIX,
    keys_under,
    spec,
)
from support.tensor_bytes import safetensors_bytes, values

from gradsharding.formats import safetensors as reader
from gradsharding.formats.metadata.content import CONTENT

BASE = "models/0.safetensors"
STATE = "state/1/"
METHODS = {
    "FedAvgM": {"serverLearningRate": 0.7, "serverMomentum": 0.9, "nesterov": True},
    "FedAdagrad": {},
    "FedAdam": {"serverLearningRate": 0.05},
    "FedYogi": {"tau": 1e-4},
}
LAYOUT = {
    "embed": ("BF16", (70, 33)),
    "counter": ("I64", (3,)),
    "layer.weight": ("F32", (120, 25)),
    "mask": ("BOOL", (41,)),
    "layer.half": ("F16", (900,)),
    "positions": ("I32", (1100,)),
    "head": ("F64", (500,)),
    "head.bias": ("F32", ()),
}


def model(seed, near=None, layout=LAYOUT):
    """Return random tensors, with floats close to those of ``near`` if it is given."""
    random = np.random.default_rng(seed)
    found = {}
    for name, (dtype, shape) in layout.items():
        array = values(random, dtype, shape)
        if near is not None and dtype in ("F32", "F16", "F64"):
            shift = random.standard_normal(shape) * 0.01
            array = (near[name][1].astype(np.float64) + shift).astype(array.dtype)
        elif near is not None:
            array = near[name][1]
        found[name] = (dtype, array)
    return found


def put(bucket, key, tensors, order=None, examples=10, content=None):
    """A mark of ``content`` lets the same values serve as weights and as deltas."""
    metadata = {"num_examples": str(examples)} | ({CONTENT: content} if content else {})
    body = safetensors_bytes(tensors, order or list(tensors), metadata, 0)
    bucket.put(key, body)


def fill(bucket, clients=3, layout=LAYOUT, content=None):
    base = model(0, layout=layout)
    put(bucket, BASE, base)
    for i in range(clients):
        order = list(base)
        if i == 1:
            order.reverse()
        put(bucket, f"{PREFIX}{i}.safetensors", model(i + 1, base, layout), order, 10 + i, content)
    return base


def asked(method, number=1, state=None, **changes):
    aggregation = {"method": method, **METHODS[method], "base": {"key": BASE}}
    if state is not None:
        aggregation["state"] = {"prefix": state}
    aggregation |= changes.pop("aggregation", {})
    changes.setdefault("output_statePrefix", f"state/{number}/")
    return spec(aggregation=aggregation, **changes)


def loaded(bucket, key):
    """Tensor name → dtype and bytes."""
    body = bucket.get(key)
    length = int.from_bytes(body[:8], "little")
    header = reader.parse(body[: 8 + length], len(body))
    start = header.data_start
    return {t.name: (t.dtype, body[start + t.start : start + t.end]) for t in header.tensors}


def assert_nothing(bucket, state=STATE):
    assert bucket.stat(OUTPUT) is None
    assert keys_under(bucket, state) == []
    for key in (OUTPUT, state + "momentum.safetensors", state + "variance.safetensors"):
        assert bucket.list_uploads(key) == []
