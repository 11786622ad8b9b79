"""Synthetic updates for the demo's large round."""

import dataclasses

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore

from gradsharding._tools.demo import averaging, large
from gradsharding.errors import RoundFailed

WORKLOAD = large.LargeRound(clients=2, mib=64, seed=1)


class Sink:
    """A stand-in for the minio client that records uploads."""

    def __init__(self):
        self.objects = {}

    def put_object(self, bucket, key, stream, length, **options):
        body = stream.read(length)
        assert (len(body), stream.read(1)) == (length, b"")
        self.objects[key] = body


@pytest.fixture(scope="module")
def uploaded():
    sink, seen = Sink(), []
    large.upload(
        WORKLOAD, sink, "large", "large/updates/", lambda done, total: seen.append((done, total))
    )
    assert seen[-1] == (WORKLOAD.total_bytes, WORKLOAD.total_bytes)
    assert seen == sorted(seen)
    return sink.objects


def test_stream_is_a_safetensors_file_with_weight(uploaded):
    assert list(uploaded) == [
        "large/updates/client-00.safetensors",
        "large/updates/client-01.safetensors",
    ]
    for client, body in enumerate(uploaded.values()):
        values = safetensors.numpy.load(body)
        assert {name: array.shape for name, array in values.items()} == {
            "layer0.weight": (4096, 4096)
        }
        assert f'"num_examples": "{WORKLOAD.examples[client]}"'.encode() in body[:200]


def test_pieces_are_distinct():
    block = WORKLOAD.block()
    pieces = [
        WORKLOAD.piece(block, client, index).tobytes()
        for client in range(2)
        for index in range(WORKLOAD.pieces)
    ]
    assert len(set(pieces)) == len(pieces)


def test_check_finds_one_flipped_bit(uploaded):
    values = [safetensors.numpy.load(body)["layer0.weight"] for body in uploaded.values()]
    mean = averaging.weighted_mean(values, WORKLOAD.examples)
    with MemoryStore() as store:
        bucket = store.bucket("large")
        bucket.put("mean", safetensors.numpy.save({"layer0.weight": mean}))
        large.check(WORKLOAD, bucket, "mean", [0, 7, WORKLOAD.pieces - 1])
        mean.view(np.uint32)[-1, -1] ^= 1
        bucket.put("mean", safetensors.numpy.save({"layer0.weight": mean}))
        large.check(WORKLOAD, bucket, "mean", [0, 7])
        with pytest.raises(RoundFailed, match=f"byte {(WORKLOAD.pieces - 1) * large.PIECE}"):
            large.check(WORKLOAD, bucket, "mean", [WORKLOAD.pieces - 1])


def test_sample_has_both_ends_and_stays_inside():
    workload = dataclasses.replace(WORKLOAD, mib=512)
    pieces = large.sample(workload, 24)
    assert (pieces[0], pieces[-1], len(set(pieces))) == (0, workload.pieces - 1, len(pieces))
    assert 24 <= len(pieces) <= 26
    assert large.sample(WORKLOAD, 1000) == list(range(WORKLOAD.pieces))


def test_unsharded_memory_is_n_plus_two_models():
    assert large.LargeRound(8, 512, 0).in_memory_bytes == 10 * 512 << 20
