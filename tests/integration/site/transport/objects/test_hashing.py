"""Hashing parts together, and while receiving, detects what separate passes would."""

import hashlib
import random
import subprocess
import sys
import threading
import uuid

import numpy as np
import pytest
import safetensors.numpy
from support.scripted_server import passed_on, serving

from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding._site.transport.objects.receiving import PartialDownload, Source
from gradsharding._site.transport.sources.content import MemoryContent
from gradsharding.client import Store, upload
from gradsharding.errors import StoreRefused, UpdateError
from gradsharding_reducer import kernels

PART, PIECE = 5 << 20, 1000
BODY = random.Random(0).randbytes(4500)
PARTS = [
    (end - start, hashlib.sha256(BODY[start:end]).hexdigest())
    for start, end in [(0, 700), (700, 700), (700, 3000), (3000, 4500)]
]


@pytest.mark.parametrize("setting", ["auto", "numpy", "invalid"])
def test_parts_have_valid_checksums_with_any_kernels(embedded, monkeypatch, setting):
    monkeypatch.setenv(kernels.VARIABLE, setting)
    (bucket, store), key = embedded, f"{uuid.uuid4().hex}.safetensors"
    weights = np.random.default_rng(0).random(11 << 18, np.float32)
    upload({"w": weights}, store, key, num_examples=1, part_bytes=PART + 1)
    np.testing.assert_array_equal(safetensors.numpy.load(bucket.get(key))["w"], weights)


@pytest.mark.parametrize("offset", [0, 256 << 10, -1])
def test_one_flipped_bit_in_memory_is_detected(offset):
    data = bytearray(600_001)
    content = MemoryContent([memoryview(b"header"), memoryview(b""), memoryview(data)])
    content.check_unchanged()
    data[offset] ^= 1
    with pytest.raises(UpdateError, match="changed"):
        content.check_unchanged()


@pytest.fixture
def source(embedded):
    (bucket, _), key = embedded, uuid.uuid4().hex
    bucket.put(key, BODY)
    return Source(key, len(BODY), bucket.stat(key).etag, PARTS)


def test_pieces_that_arrive_out_of_order_are_verified(seaweedfs, source, tmp_path):
    others_arrived = threading.Event()

    def delay_second_piece(request):
        if request.headers["Range"].startswith(f"bytes={PIECE}-"):
            assert others_arrived.wait(30)
        return passed_on(request, seaweedfs.endpoint)

    def progress(done, total):
        if done == total - PIECE:
            others_arrived.set()

    with serving(delay_second_piece) as (endpoint, _):
        store = Store(endpoint, "clients", seaweedfs.access_key, seaweedfs.secret_key)
        transfer = PartialDownload(
            store, source, tmp_path / "a", DownloadOptions(2, progress, PIECE)
        )
        transfer.run()
    assert (transfer.finish(), (tmp_path / "a").read_bytes()) == ("sha256", BODY)


@pytest.mark.parametrize("offset", [0, 699, 700, 2999])
def test_damage_to_a_resumed_piece_is_detected(embedded, source, tmp_path, offset):
    def interrupt(done, _total):
        if done == 3 * PIECE:
            raise InterruptedError

    path, store = tmp_path / "a", embedded[1]
    with pytest.raises(InterruptedError):
        PartialDownload(store, source, path, DownloadOptions(1, interrupt, PIECE)).run()
    with path.with_name("a.partial").open("rb+") as file:
        file.seek(offset)
        file.write(bytes([BODY[offset] ^ 1]))
    transfer = PartialDownload(store, source, path, DownloadOptions(piece_bytes=PIECE))
    assert transfer.run() == len(BODY) - 3 * PIECE
    with pytest.raises(StoreRefused) as raised:
        transfer.finish()
    assert (raised.value.code, list(tmp_path.iterdir())) == ("DigestMismatch", [])


@pytest.mark.parametrize("change", ["replaced", "truncated"])
def test_partial_file_that_changes_after_it_was_hashed_is_rejected(
    embedded, source, tmp_path, change
):
    options, partial = DownloadOptions(1, piece_bytes=PIECE), tmp_path / "a.partial"
    transfer = PartialDownload(embedded[1], source, tmp_path / "a", options)
    transfer.run()
    if change == "replaced":
        (tmp_path / "other").write_bytes(bytes(len(BODY)))
        (tmp_path / "other").replace(partial)
    else:
        partial.write_bytes(b"")
    with pytest.raises(StoreRefused) as raised:
        transfer.finish()
    assert (raised.value.code, list(tmp_path.iterdir())) == ("DigestMismatch", [])


def test_hashing_one_message_loads_neither_numpy_nor_ctypes():
    program = (
        "import sys; from gradsharding._site.transport.sources.digests import md5_each;"
        "print(*md5_each([[b'a']], 1), *{'numpy', 'ctypes'} & sys.modules.keys())"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert printed.split() == [hashlib.md5(b"a", usedforsecurity=False).hexdigest()]
