"""A model that is large enough for multipart updates. Only its first bytes are kept; the rest are zeros."""

import json

from support.memory_content import Stored

MODEL_BYTES = 2 << 30
_HEADER_BYTES = 256


def enlarge(bucket, key, model_bytes=MODEL_BYTES):
    """Replace an object of a memory store with such a model."""

    class Large(Stored):
        size = model_bytes

    data_bytes = model_bytes - _HEADER_BYTES
    tensor = {"dtype": "F32", "shape": [data_bytes // 4], "data_offsets": [0, data_bytes]}
    header = json.dumps({"w": tensor}).encode().ljust(_HEADER_BYTES - 8)
    objects = bucket.store.content(bucket.name).objects
    large = Large(**vars(objects[key]))
    large.body = len(header).to_bytes(8, "little") + header + bytes(1 << 20)
    objects[key] = large
