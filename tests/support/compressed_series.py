"""Clients that train a compressed series, and the checks that every platform must pass."""

import json

import numpy as np
import safetensors.numpy

from gradsharding._tools.verification.verify import verify
from gradsharding.api.pointer import SeriesState
from gradsharding.client import Federation

CLIENTS = 2
ROUNDS = 2
MODEL = "training/{round}/model.safetensors"
POINTER = "training/latest.json"


def put_initial_model(bucket, rows):
    """Store a model with a large tensor of ``rows`` x 1000, and tensors that stay unquantized."""
    random = np.random.default_rng(0)
    model = {
        "body.weight": random.standard_normal((rows, 1000), "f4"),
        "head.bias": random.standard_normal(10, "f4"),
        "norm.running_var": np.ones(4096, "f4"),
        "steps": np.zeros(1, "i8"),
    }
    key = MODEL.format(round=0)
    bucket.put(key, safetensors.numpy.save(model))
    return key


def train_and_check(store, bucket, folder, compression, round_seconds=120):
    """Follow the series to its end. Check the bytes in both directions, then verify each round."""
    clients = [
        Federation(store, POINTER, client=f"client-{i}", state_dir=folder / f"state-{i}")
        for i in range(CLIENTS)
    ]
    ratio = {"Int8": 3.5, "Int4": 6, "Int1": 20}[compression]
    for number in range(1, ROUNDS + 2):
        for index, client in enumerate(clients):
            now = client.wait(timeout_seconds=round_seconds, poll_seconds=0.1)
            assert (now.model.key, now.compression) == (MODEL.format(round=number - 1), compression)
            path = folder / f"model-{index}.safetensors"
            downloaded = client.download(path)
            assert path.read_bytes() == _download(bucket, now.model.key)
            if number > 1:
                assert downloaded.bytes_received < now.model.bytes / ratio
            if number > ROUNDS:
                assert now.state is SeriesState.FINISHED
                continue
            trained = _trained(safetensors.numpy.load_file(path), [number, index])
            client.upload(trained, num_examples=10 + index)
            assert (
                bucket.stat(f"{now.prefix}client-{index}.safetensors").size
                < now.model.bytes / ratio
            )
    for number in range(1, ROUNDS + 1):
        key = MODEL.format(round=number)
        assert verify(bucket, bucket, key).difference is None
        manifest = json.loads(bucket.get(f"{key}.manifest.json"))
        assert len(manifest["participants"]) == CLIENTS
        reads_residual = number > 1 and compression != "Int1"
        assert ("residual" in (manifest["state_before"] or {})) == reads_residual
        assert not list(bucket.list(f"{key}.round/"))
        assert not bucket.list_uploads(f"{key}.patch")


def _download(bucket, key):
    """``Bucket.get`` reads only small objects."""
    info = bucket.stat(key)
    return bucket.read(key, 0, info.size, info.etag)


def _trained(model, seed):
    random = np.random.default_rng(seed)
    return {
        name: values + (1 if name == "steps" else random.random(values.shape, "f4") / 100)
        for name, values in model.items()
    }
