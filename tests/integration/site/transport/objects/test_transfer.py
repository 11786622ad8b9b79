"""Uploads and downloads against a real S3 server: integrity, idempotence and resumption."""

import asyncio
import json
import re
import threading
import time
import tracemalloc
import uuid
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from hashlib import sha256
from signal import SIGINT, default_int_handler, raise_signal, signal

import numpy as np
import pytest
import safetensors.numpy
from support.scripted_server import Reply, passed_on, refusal, serving

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._site.transport.connection.parallel import run_all
from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding._site.transport.objects.receiving import PartialDownload, source_of
from gradsharding.client import (
    RetryPolicy,
    Store,
    async_download,
    async_upload,
    download,
    load,
    upload,
)
from gradsharding.errors import ObjectGone, StoreRefused, StoreUnreachable, UpdateError

MIB = 1 << 20
PART = 5 * MIB


@pytest.fixture
def key():
    return f"{uuid.uuid4().hex}/updates/ä client+1.safetensors"


@pytest.fixture
def big(tmp_path):
    """An update of three parts: two of 5 MiB and a remainder."""
    file = tmp_path / "big.safetensors"
    values = np.random.default_rng(1).random(11 * MIB // 4, np.float32)
    safetensors.numpy.save_file({"w": values}, file, metadata={"num_examples": "7"})
    return file


class Broken(Exception):
    pass


def break_after(count):
    """Build a progress callback that interrupts the transfer at its nth call."""
    reported = []

    def progress(done, _all):
        reported.append(done)
        if len(reported) == count:
            raise Broken

    return progress


def test_uploaded_tensors_are_accepted_by_a_round(embedded, key):
    bucket, store = embedded
    tensors = {"a": np.arange(12, dtype=np.float32).reshape(3, 4).T, "b": np.float64(2.5)}
    done = upload(tensors, store, key, num_examples=812)
    found = Collector(bucket, key.partition("/")[0], "NumExamples").collect()
    assert [(one.update.key, one.update.num_examples) for one in found.accepted] == [(key, 812)]
    assert done.bytes == done.bytes_sent == bucket.stat(key).size
    assert done.etag == bucket.stat(key).etag
    np.testing.assert_array_equal(
        safetensors.numpy.load(bucket.get(key))["a"], tensors["a"], strict=True
    )


def test_tensors_must_be_weighted_arrays(embedded, key):
    bucket, store = embedded
    with pytest.raises(UpdateError, match="weighted=False"):
        upload({"w": np.ones(3)}, store, key)
    with pytest.raises(UpdateError, match=r"BFloat16.*torch\.save_update"):
        upload({"w": NoArray()}, store, key, num_examples=1)
    assert bucket.stat(key) is None
    assert upload({"w": np.ones(3)}, store, key, weighted=False).bytes_sent


class NoArray:
    """Behaves like a PyTorch tensor in bfloat16, or one that requires gradients."""

    def __array__(self, *_, **__):
        raise TypeError("Got unsupported ScalarType BFloat16")


def test_npy_weight_is_stored_as_object_metadata(embedded, tmp_path):
    bucket, store = embedded
    key, file = f"{uuid.uuid4().hex}/1.npy", tmp_path / "1.npy"
    np.save(file, np.arange(5.0))
    upload(file, store, key, num_examples=3)
    assert bucket.stat(key).metadata["num-examples"] == "3"
    assert upload(file, store, key, num_examples=3).bytes_sent == 0
    with pytest.raises(StoreRefused) as raised:
        upload(file, store, key, num_examples=4)
    assert raised.value.code == "KeyExists"


@pytest.mark.parametrize(
    ("name", "content", "examples", "pattern"),
    [
        ("1.safetensors", b"", 1, "header.*0 bytes"),
        ("1.safetensors", (1 << 40).to_bytes(8, "little") + b"{}", 1, "truncated"),
        ("1.pt", b"x", 1, r"1\.pt.*\.safetensors"),
        ("m-00001-of-00002.safetensors", b"x", 1, "checkpoint"),
        ("1.safetensors", {"w": np.ones(2)}, 0, "num_examples is 0"),
        ("1.safetensors", {"w": np.ones(2, complex)}, 1, "complex128"),
        ("1.safetensors", {"w": np.ones((0, 2))}, 1, "no data"),
        ("1.npy", {"w": np.ones(2)}, 1, r"1\.npy.*\.safetensors"),
        ("1.safetensors", "unweighted", None, "num_examples.*missing"),
        ("1.safetensors", "weighted", 8, "'7'.*'8'"),
    ],
)
def test_invalid_update_is_not_uploaded(embedded, tmp_path, name, content, examples, pattern):
    bucket, store = embedded
    key = f"{uuid.uuid4().hex}/{name}"
    if not isinstance(content, dict):
        if isinstance(content, str):
            metadata = {"num_examples": "7"} if content == "weighted" else None
            content = safetensors.numpy.save({"w": np.ones(2)}, metadata=metadata)
        file = tmp_path / "update"
        file.write_bytes(content)
        content = file
    with pytest.raises(UpdateError, match=pattern):
        upload(content, store, key, num_examples=examples)
    assert bucket.stat(key) is None


def test_overwrite_requires_replace(embedded, key):
    bucket, store = embedded
    first = upload({"w": np.ones(3)}, store, key, num_examples=1)
    assert upload({"w": np.ones(3)}, store, key, num_examples=1).bytes_sent == 0
    with pytest.raises(StoreRefused, match="--replace"):
        upload({"w": np.zeros(3)}, store, key, num_examples=1)
    assert bucket.stat(key).etag == first.etag
    second = upload({"w": np.zeros(3)}, store, key, num_examples=1, replace=True)
    assert bucket.stat(key).etag == second.etag != first.etag


def test_multipart_upload_resumes(embedded, key, big):
    bucket, store = embedded
    with pytest.raises(Broken):
        upload(big, store, key, part_bytes=PART, parallel=1, progress=break_after(2))
    assert bucket.stat(key) is None
    reported = []
    done = upload(
        big, store, key, part_bytes=PART, progress=lambda *progress: reported.append(progress)
    )
    size = big.stat().st_size
    assert 0 < done.bytes_sent <= size - PART
    assert reported[-1] == (size, size)
    assert bucket.stat(key).etag == done.etag
    assert bucket.get(key) == big.read_bytes()
    assert upload(big, store, key, part_bytes=PART).bytes_sent == 0
    assert list(bucket.list_uploads(key)) == []


def test_resume_ignores_parts_of_other_content(embedded, key, big):
    bucket, store = embedded
    with pytest.raises(Broken):
        upload(big, store, key, part_bytes=PART, parallel=1, progress=break_after(2))
    body = bytearray(big.read_bytes())
    body[-1] ^= 1
    body[4000] ^= 1  # in the first part
    big.write_bytes(body)
    assert upload(big, store, key, part_bytes=PART).bytes_sent == len(body)
    assert bucket.get(key) == body


@pytest.mark.parametrize("rows", [slice(None), [MIB // 4, -2]], ids=["dense", "sparse"])
@pytest.mark.parametrize("snapshot", [False, True])
def test_tensors_modified_during_upload(embedded, key, snapshot, rows):
    """Tensors are sent without a copy, unless a snapshot is requested."""
    bucket, store = embedded
    weights = np.ones(11 * MIB // 4, np.float32)

    def train(_done, _all):
        weights[rows] += 1

    def send():
        options = {"num_examples": 7, "part_bytes": PART, "snapshot": snapshot}
        return upload({"w": weights}, store, key, progress=train, **options)

    if snapshot:
        send()
        assert (safetensors.numpy.load(bucket.get(key))["w"] == 1).all()
    else:
        with pytest.raises(UpdateError, match="snapshot=True"):
            send()
        assert bucket.stat(key) is None
    assert list(bucket.list_uploads(key)) == []


def test_update_with_too_much_metadata_can_be_replaced(embedded, key):
    """A round that rejects such an update suggests this fix."""
    bucket, store = embedded
    store.ask("write", "PUT", key, signed={f"x-amz-meta-m{n}": "1" for n in range(120)}, body=b"x")
    tensors = {"w": np.ones(3, np.float32)}
    with pytest.raises(StoreRefused, match="--replace"):
        upload(tensors, store, key, num_examples=7)
    assert upload(tensors, store, key, num_examples=7, replace=True).etag == bucket.stat(key).etag


def test_upload_does_not_copy_tensors(embedded, key):
    _, store = embedded
    weights = np.ones(11 * MIB // 4, np.float32)
    tracemalloc.start()
    try:
        upload({"w": weights}, store, key, num_examples=7, part_bytes=PART)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < weights.nbytes // 4


def test_file_modified_during_upload_is_not_completed(embedded, key, big):
    bucket, store = embedded

    def touch(_done, _all):
        with big.open("ab") as file:
            file.write(b"x")

    with pytest.raises(UpdateError, match="changed"):
        upload(big, store, key, part_bytes=PART, progress=touch)
    assert bucket.stat(key) is None
    assert list(bucket.list_uploads(key)) == []


def test_write_only_client_gets_key_exists(seaweedfs, embedded, key, big):
    """The denied abort of its parts must not hide that error."""
    bucket, _ = embedded
    bucket.put(key, b"other")

    def only_write(request):
        if request.method in ("GET", "HEAD", "DELETE"):
            return refusal("AccessDenied")
        return passed_on(request, seaweedfs.endpoint)

    with serving(only_write) as (endpoint, requests):
        store = Store(endpoint, "clients", seaweedfs.access_key, seaweedfs.secret_key)
        with pytest.raises(StoreRefused) as refused:
            upload(big, store, key, part_bytes=PART)
    assert refused.value.code == "KeyExists"
    assert "DELETE" in [request.method for request in requests]
    for left in bucket.list_uploads(key):
        bucket.abort_upload(key, left)


def test_upload_that_cannot_resume_is_aborted(embedded, key, big):
    bucket, store = embedded
    weighted = {"weighted": True, "num_examples": 7, "part_bytes": PART, "parallel": 1}
    bare = safetensors.numpy.save({"w": np.ones(11 * MIB // 4, np.float32)})
    big.write_bytes(bare)  # the weight becomes object metadata, which prevents resuming
    with pytest.raises(Broken):
        upload(big, store, key, **weighted, progress=break_after(2))
    assert list(bucket.list_uploads(key)) == []


@pytest.mark.parametrize("minutes", [-20, 20])
def test_requests_are_signed_with_store_clock(minutes):
    """Stores reject a skewed request with the same status as a missing permission."""
    theirs = datetime.now(UTC) + timedelta(minutes=minutes)

    def respond(request):
        signed = datetime.strptime(
            re.search(r"X-Amz-Date=(\w+)", request.path)[1], "%Y%m%dT%H%M%SZ"
        ).replace(tzinfo=UTC)
        date = {"Date": format_datetime(theirs, usegmt=True), "ETag": '"e"'}
        if abs(signed - theirs) > timedelta(minutes=15):
            return Reply(403, b"", date)
        return Reply(200, b"", date)

    with serving(respond) as (endpoint, _):
        store = Store(endpoint, "clients", "a", "b")
        assert store.head("x") is not None
        assert abs(store.ahead - timedelta(minutes=minutes)) < timedelta(minutes=1)


def test_interrupt_is_raised_despite_failed_piece():
    """A caller that saw only the failure would retry, and the interrupt would be lost."""
    first = threading.Event()

    def work(item):
        if item:
            first.set()
            raise StoreUnreachable("away")
        assert first.wait(30)
        time.sleep(0.05)  # the failure is noted
        raise_signal(SIGINT)
        time.sleep(0.2)

    before = signal(SIGINT, default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_all(work, [0, 1], 2)
    finally:
        signal(SIGINT, before)


def test_download_resumes(embedded, key, big, tmp_path):
    _, store = embedded
    upload(big, store, key)
    target = tmp_path / "got.safetensors"
    with pytest.raises(Broken):
        download(store, key, target, piece_bytes=MIB, parallel=1, progress=break_after(5))
    assert not target.exists()
    done = download(store, key, target, piece_bytes=MIB)
    assert 0 < done.bytes_received <= big.stat().st_size - 4 * MIB
    assert (done.checked, target.read_bytes()) == ("md5", big.read_bytes())
    assert sorted(tmp_path.glob("got*")) == [target]
    np.testing.assert_array_equal(load(target)["w"], load(big)["w"])


def test_resumed_download_does_not_mix_objects(embedded, key, big, tmp_path):
    bucket, store = embedded
    upload(big, store, key)
    with pytest.raises(Broken):
        download(store, key, tmp_path / "got", piece_bytes=MIB, parallel=1, progress=break_after(5))
    other = big.read_bytes()[::-1]
    bucket.put(key, other)
    assert download(store, key, tmp_path / "got", piece_bytes=MIB).bytes_received == len(other)
    assert (tmp_path / "got").read_bytes() == other


def test_overwrite_during_download_is_detected(embedded, key, big, tmp_path):
    bucket, store = embedded
    upload(big, store, key)

    def overwrite(done, _all):
        if done == MIB:
            bucket.put(key, bytes(12 * MIB))

    with pytest.raises(ObjectGone, match="overwritten"):
        download(store, key, tmp_path / "got", piece_bytes=MIB, parallel=1, progress=overwrite)
    assert not (tmp_path / "got").exists()


def manifest_of(bucket, key, digests=None):
    body = bucket.get(key)
    halves = [body[: len(body) // 2], body[len(body) // 2 :]]
    parts = [{"bytes": len(half), "sha256": sha256(half).hexdigest()} for half in halves]
    if digests:
        parts[1]["sha256"] = digests
    return json.dumps({"output": {"etag": bucket.stat(key).etag}, "parts": parts}).encode()


def test_download_is_verified_against_manifest(embedded, key, big, tmp_path):
    bucket, store = embedded
    upload(big, store, key, part_bytes=PART)
    assert download(store, key, tmp_path / "a").checked == "length"
    bucket.put(f"{key}.manifest.json", manifest_of(bucket, key))
    assert download(store, key, tmp_path / "b").checked == "sha256"
    bucket.put(f"{key}.manifest.json", manifest_of(bucket, key, "0" * 64))
    with pytest.raises(StoreRefused) as raised:
        download(store, key, tmp_path / "c")
    assert raised.value.code == "DigestMismatch"
    assert not list(tmp_path.glob("c*"))


def test_download_waits_for_manifest_until_timeout(embedded, key, big, tmp_path):
    bucket, store = embedded
    with pytest.raises(ObjectGone, match=re.escape(key)):
        download(store, key, tmp_path / "a")
    upload(big, store, key)
    with pytest.raises(ObjectGone, match=r"finished.*0\.1 s"):
        download(store, key, tmp_path / "a", wait_seconds=0.1, poll_seconds=0.02)

    async def both():
        task = asyncio.create_task(
            async_download(store, key, tmp_path / "a", wait_seconds=30, poll_seconds=0.02)
        )
        await asyncio.to_thread(bucket.put, f"{key}.manifest.json", manifest_of(bucket, key))
        return await task

    assert asyncio.run(both()).checked == "sha256"


def test_async_upload(embedded, key):
    bucket, store = embedded
    done = asyncio.run(async_upload({"w": np.ones(3)}, store, key, num_examples=1))
    assert bucket.stat(key).etag == done.etag


def test_store_errors_name_the_cause_without_secrets(seaweedfs, embedded, key):
    wrong = Store(seaweedfs.endpoint, "clients", seaweedfs.access_key, "wrong-secret")
    with pytest.raises(StoreRefused, match="SignatureDoesNotMatch") as caught:
        upload({"w": np.ones(3)}, wrong, key, num_examples=1)
    assert "wrong-secret" not in str(caught.value)
    nowhere = Store(
        seaweedfs.endpoint, "no-such-bucket", seaweedfs.access_key, seaweedfs.secret_key
    )
    with pytest.raises(StoreRefused, match="NoSuchBucket"):
        upload({"w": np.ones(3)}, nowhere, key, num_examples=1)
    policy = RetryPolicy(tries=2, pause=0.01)
    plain = seaweedfs.endpoint.replace("http:", "https:")
    with pytest.raises(StoreUnreachable, match="TLS failed"):
        upload(
            {"w": np.ones(3)},
            Store(plain, "clients", "a", "b", retry_policy=policy),
            key,
            num_examples=1,
        )
    dead = Store("http://127.0.0.1:9", "clients", "a", "b", retry_policy=policy)
    with pytest.raises(StoreUnreachable, match="no connection"):
        upload({"w": np.ones(3)}, dead, key, num_examples=1)


def test_concurrent_download_to_same_path_is_rejected(embedded, key, big, tmp_path):
    """The first download holds the lock until its file is verified and renamed."""
    _, store = embedded
    upload(big, store, key)
    stored = store.head(key)
    first = PartialDownload(
        store, source_of(key, stored), tmp_path / "got", DownloadOptions(piece_bytes=MIB)
    )
    with first.locked():
        first.run()
        with pytest.raises(StoreRefused) as raised:
            download(store, key, tmp_path / "got")
        assert raised.value.code == "Busy"
        assert first.finish() == "md5"
    assert (tmp_path / "got").read_bytes() == big.read_bytes()


def test_next_call_completes_failed_multipart_upload(embedded, seaweedfs, key, big):
    """S3 may respond with 200 and an error in the body."""
    bucket, _ = embedded
    policy = RetryPolicy(tries=2, pause=0.01)
    failures = [Reply(200, refusal("InternalError").body)] * policy.tries

    def respond(request):
        joins = request.method == "POST" and "uploadId=" in request.path
        return failures.pop() if joins and failures else passed_on(request, seaweedfs.endpoint)

    with serving(respond) as (endpoint, _):
        credentials = seaweedfs.access_key, seaweedfs.secret_key
        store = Store(endpoint, "clients", *credentials, retry_policy=policy)
        with pytest.raises(StoreUnreachable, match="InternalError"):
            upload(big, store, key, part_bytes=PART, replace=True)
        assert upload(big, store, key, part_bytes=PART, replace=True).bytes_sent == 0
    assert bucket.get(key) == big.read_bytes()
