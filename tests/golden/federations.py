"""Seeded updates and a deterministic store for the snapshot tests.

The numbers come from ``RandomState``, whose streams numpy never changes.
"""

import hashlib
import json

import ml_dtypes
import numpy as np
from support.memory_content import md5
from support.memory_store import MemoryBucket, MemoryStore
from support.round_kit import OUTPUT, PREFIX

NOW = 1_000_000.0
NUMPY = {
    "F64": np.float64, "F32": np.float32, "F16": np.float16, "BF16": ml_dtypes.bfloat16,
    "I64": np.int64, "I32": np.int32, "I16": np.int16, "I8": np.int8,
    "U64": np.uint64, "U32": np.uint32, "U16": np.uint16, "U8": np.uint8,
    "BOOL": np.bool_,
}  # fmt: skip


class PinnedStore(MemoryStore):
    """A memory store with a fixed clock and numbered uploads.

    ``written`` keeps the last body of each key, even after deletion. ``names`` maps digests to
    placeholders, because they change with any field of the plan.
    """

    def __init__(self):
        super().__init__(after=self._keep)
        self.now = lambda: NOW
        self.written = {}
        self.names = {}
        self.begun = 0

    def bucket(self, name="federation"):
        super().bucket(name)
        return PinnedBucket(self, name)

    def _keep(self, _op, key):
        for content in self.buckets.values():
            if key in content.objects:
                stored = content.objects[key]
                self.written[key] = stored.body
                self._name(key, stored)

    def _name(self, key, stored):
        if key.endswith(("/plan.json", "/header")):
            self.names[sha256(stored.body)] = f"<sha256 of {'/'.join(key.split('/')[-2:])}>"
        elif key == OUTPUT:
            self.names[stored.etag] = "<etag of the output>"
        elif key == f"{OUTPUT}.manifest.json":
            first = json.loads(stored.body)["parts"][0]["bytes"]
            body = self.written[OUTPUT][:first]
            self.names[sha256(body)] = "<sha256 of part 1>"
            self.names[md5(body)] = "<etag of part 1>"


class PinnedBucket(MemoryBucket):
    def create_upload(self, key):
        drawn = super().create_upload(key)
        with self.store.lock:
            self.store.begun += 1
            uploads = self.store.content(self.name).uploads
            uploads[f"upload-{self.store.begun}"] = uploads.pop(drawn)
            return f"upload-{self.store.begun}"


def values(seed, dtype, shape):
    """Generate a seeded tensor with both signs, tiny floats and the full valid integer range."""
    random, count = np.random.RandomState(seed), int(np.prod(shape, dtype=np.int64))
    if dtype == "BOOL":
        return (np.arange(count) % 3 == 0).reshape(shape)  # all clients must agree
    if dtype[0] in "IU":
        most = min(int(np.iinfo(NUMPY[dtype]).max), 2**53)
        low = 0 if dtype[0] == "U" else -most
        return random.randint(low, most, count, dtype=np.int64).astype(NUMPY[dtype]).reshape(shape)
    # Integers times powers of two are exact with any math library. Drawing is slow, so a prime
    # number of values is drawn and then repeated.
    drawn = min(count, 100_003)
    exact = np.ldexp(
        random.randint(-(2**40), 2**40, drawn).astype(np.float64), random.randint(-60, -26, drawn)
    )
    if dtype == "BF16":  # the ml_dtypes for NumPy 1.26 would round twice, through float32
        fractions, exponents = np.frexp(exact)
        exact = np.ldexp(np.rint(fractions * 2**8), exponents - 8)
    return np.resize(exact.astype(NUMPY[dtype]), shape)


def safetensors_bytes(tensors, examples=None, padding=0):
    """Serialize ``{name: (dtype, array)}`` in order, padding the header with spaces."""
    header, data = {}, b""
    if examples is not None:
        header["__metadata__"] = {"num_examples": str(examples)}
    for name, (dtype, array) in tensors.items():
        offsets = [len(data), len(data) + array.nbytes]
        header[name] = {"dtype": dtype, "shape": list(array.shape), "data_offsets": offsets}
        data += array.tobytes()
    text = json.dumps(header).encode() + b" " * padding
    return len(text).to_bytes(8, "little") + text + data


def client(number, layout):
    """The tensors of one client: ``layout`` maps names to dtype and shape."""
    return {
        name: (dtype, values(1000 * number + i, dtype, shape))
        for i, (name, (dtype, shape)) in enumerate(sorted(layout.items()))
    }


SMALL = {
    "a.weight": ("F32", (30, 7)),
    "b.bias": ("F32", (11,)),
    "c.half": ("F16", (5, 3)),
    "steps": ("I64", (1,)),
}
LARGE = {
    "body.weight": ("F32", (1024, 2700)),
    "body.half": ("F16", (1001, 31)),
    "steps": ("I64", (1,)),
}
"""11 MiB: two parts, since a store takes no smaller ones than 5 MiB."""


def clients(layout):
    """Generate three clients for ``put_clients``."""
    return [(client(i, layout), 10 + i) for i in range(3)]


def put_clients(bucket, clients):
    """Upload ``[(tensors, examples), …]`` as ``0.safetensors`` and so on."""
    for i, (tensors, examples) in enumerate(clients):
        bucket.put(f"{PREFIX}{i}.safetensors", safetensors_bytes(tensors, examples))


def header_of(body):
    return body[8 : 8 + int.from_bytes(body[:8], "little")]


def data_of(body):
    """Return the data section, which is independent of the plan and header."""
    return body[8 + int.from_bytes(body[:8], "little") :]


def sha256(body):
    return hashlib.sha256(body).hexdigest()
