"""An update is uploaded while it is written, and stored only if it was written to the end."""

import hashlib
import threading
import uuid
from itertools import pairwise, repeat

import numpy as np
import pytest
import safetensors.numpy

from gradsharding._site.model_files.growing import GrowingFile
from gradsharding._site.transport.objects.verifying import Verifier
from gradsharding.client import upload
from gradsharding.errors import StoreUnreachable, UpdateError

PART = 5 << 20


@pytest.fixture
def file(tmp_path, body):
    """A file whose name is also a key that no other test uses."""
    return GrowingFile(tmp_path / f"{uuid.uuid4()}.safetensors", len(body))


@pytest.fixture(scope="module")
def body():
    return safetensors.numpy.save(
        {"w": np.arange(PART * 3 // 4, dtype="f4")}, {"num_examples": "1"}
    )


def send(store, file, chunks, **options):
    with file.alongside(lambda: file.write(chunks)):
        file.wait(1)
        return upload(file, store, file.path.name, **options)


@pytest.mark.parametrize("metrics", [None, {"loss": 0.5}])
def test_first_part_is_stored_before_the_second_is_written(embedded, file, body, metrics):
    (bucket, store), has_part = embedded, threading.Event()

    def chunks():
        yield body[: PART + 100]
        assert has_part.wait(30)
        yield body[PART + 100 :]

    send(
        store, file, chunks(), part_bytes=PART, metrics=metrics, progress=lambda *_: has_part.set()
    )
    assert bucket.get(file.path.name)[-3 * PART :] == body[-3 * PART :]


@pytest.mark.parametrize("part_bytes", [PART, 4 * PART], ids=["parts", "single PUT"])
@pytest.mark.parametrize("written", [2 * PART, None], ids=["midway", "after the last byte"])
def test_nothing_is_stored_if_the_writer_fails(embedded, file, body, part_bytes, written):
    bucket, store = embedded

    def chunks():
        yield body[:PART]
        yield body[PART:written]
        raise UpdateError("diverged")

    with pytest.raises(UpdateError, match="diverged"):
        send(store, file, chunks(), part_bytes=part_bytes)
    assert (bucket.stat(file.path.name), list(bucket.list_uploads(file.path.name))) == (None, [])


@pytest.mark.parametrize("error", [StoreUnreachable("down"), KeyboardInterrupt()])
def test_failed_upload_stops_the_writer(tmp_path, error):
    file = GrowingFile(tmp_path / "endless", 1)
    with pytest.raises(type(error)), file.alongside(lambda: file.write(repeat(b""))) as writing:
        raise error
    assert writing.exception() is error


def test_verifier_accepts_only_the_parts_however_they_are_split():
    random = np.random.default_rng(0)
    parts = [random.bytes(size) for size in (10, 0, 1, 25, 0)]
    digests = [(len(part), hashlib.sha256(part).hexdigest()) for part in parts]
    whole = b"".join(parts)
    for data in 20 * [whole, whole[:-1], whole + b"x", b"x" + whole[1:], whole[:-1] + b"x", b""]:
        verifier = Verifier(digests)
        for start, end in pairwise([0, *sorted(random.integers(0, 40, 4)), 40]):
            verifier.update(data[start:end])
        assert verifier.matches() == (data == whole)
