"""Clients with presigned URLs instead of credentials, against a real S3 server."""

import time
import uuid
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.sharded_folders import metadata_in

from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.client import Federation, RetryPolicy, UrlAccess, download, upload
from gradsharding.errors import ResourceError, StoreRefused

SOON = RetryPolicy(tries=3, pause=0.01)


@pytest.fixture
def folder():
    return f"{uuid.uuid4().hex}/"


@pytest.fixture
def issue_urls(embedded, folder, monkeypatch):
    """Return a function that issues a client's URLs for one update and one model."""
    _, store = embedded
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)

    def issue(hours=1.0, pointer=None, **changes):
        plan = UrlRequest(
            updates=[(7, "clients", f"{folder}7/updates/")],
            models=[ObjectLocation("clients", f"{folder}6.safetensors")],
            pointer=pointer,
            **changes,
        )
        return Issuer(store, timedelta(hours=hours)).issue("ä 1", plan)

    return issue


@pytest.fixture
def key(folder):
    return f"{folder}7/updates/ä 1.safetensors"


def access(urls):
    return UrlAccess(urls, "clients", retry_policy=SOON)


@pytest.fixture
def big(tmp_path):
    """An update of two full parts and a remainder."""
    file = tmp_path / "big.safetensors"
    values = np.random.default_rng(1).random((2 * PART_BYTES + 1000) // 4, np.float32)
    safetensors.numpy.save_file({"w": values}, file, metadata={"num_examples": "7"})
    return file


def test_url_upload_is_idempotent(embedded, issue_urls, key):
    bucket, _ = embedded
    store_access, tensors = access(issue_urls()), {"w": np.arange(12.0)}
    done = upload(tensors, store_access, key, num_examples=812)
    assert done.bytes_sent == done.bytes == bucket.stat(key).size
    assert upload(tensors, store_access, key, num_examples=812).bytes_sent == 0
    with pytest.raises(StoreRefused) as raised:
        upload({"w": np.zeros(12)}, store_access, key, num_examples=812)
    assert raised.value.code == "KeyExists"
    upload({"w": np.zeros(12)}, store_access, key, num_examples=812, replace=True)
    assert not safetensors.numpy.load(bucket.get(key))["w"].any()


def test_url_multipart_upload_resumes(embedded, issue_urls, key, big):
    bucket, _ = embedded
    urls = issue_urls(up_to=big.stat().st_size)

    def stop(_done, _all):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        upload(big, access(urls), key, parallel=1, progress=stop)
    assert bucket.stat(key) is None
    done = upload(big, access(urls), key, parallel=1)
    assert done.bytes_sent == big.stat().st_size - PART_BYTES
    assert bucket.get(key) == big.read_bytes()
    assert bucket.list_uploads(key) == []
    assert upload(big, access(urls), key).bytes_sent == 0


def test_resume_reuses_only_equal_parts(embedded, issue_urls, key, big, tmp_path):
    bucket, _ = embedded
    urls = issue_urls(up_to=big.stat().st_size)

    def stop(_done, _all):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        upload(big, access(urls), key, parallel=1, progress=stop)
    other = tmp_path / "other.safetensors"
    other.write_bytes(big.read_bytes()[:-4] + b"\0\0\x80\x3f")
    done = upload(other, access(urls), key)
    assert done.bytes_sent == done.bytes - PART_BYTES  # only the first part is equal
    assert bucket.get(key) == other.read_bytes()


def test_ended_upload_falls_back_to_single_put(embedded, issue_urls, key, big):
    bucket, _ = embedded
    urls = issue_urls(up_to=big.stat().st_size)
    bucket.abort_upload(key, urls.updates[0].multipart.upload_id)
    assert upload(big, access(urls), key).etag == bucket.stat(key).etag
    assert bucket.get(key) == big.read_bytes()


def test_url_download_is_verified(embedded, issue_urls, folder, tmp_path):
    bucket, _ = embedded
    bucket.put(f"{folder}6.safetensors", bytes(range(256)) * 100)
    got = download(
        access(issue_urls()), f"{folder}6.safetensors", tmp_path / "m", piece_bytes=10_000
    )
    assert (got.checked, got.bytes) == ("md5", 25_600)
    assert (tmp_path / "m").read_bytes() == bytes(range(256)) * 100


def test_head_of_missing_and_empty_object(embedded, issue_urls, folder):
    bucket, _ = embedded
    store_access, key = access(issue_urls()), f"{folder}6.safetensors"
    assert store_access.head(key) is None
    bucket.put(key, b"")
    assert store_access.head(key).headers["content-length"] == "0"


def test_requests_without_a_url_are_denied(embedded, issue_urls, folder, key):
    store_access = access(issue_urls())
    for target, request in (
        (store_access, ("GET", f"{folder}5.safetensors")),
        (store_access, ("PUT", f"{folder}6.safetensors")),
        (store_access, ("DELETE", key)),
        (store_access.other("elsewhere"), ("PUT", key)),
    ):
        with pytest.raises(StoreRefused, match=r"'ä 1'.*no URL") as raised:
            target.ask("try", *request)
        assert raised.value.code == "AccessDenied"


def test_url_upload_adds_the_weight_to_the_header(embedded, issue_urls, key, tmp_path):
    bucket, _ = embedded
    file = tmp_path / "a.safetensors"
    safetensors.numpy.save_file({"w": np.ones(3)}, file)
    upload(file, access(issue_urls()), key, num_examples=3)
    assert metadata_in(bucket.get(key)) == {"num_examples": "3"}
    np.testing.assert_equal(safetensors.numpy.load(bucket.get(key)), {"w": np.ones(3)})
    assert upload(file, access(issue_urls()), key, num_examples=3).bytes_sent == 0


def test_forwarded_output_keeps_its_weight(embedded, issue_urls, key, tmp_path):
    bucket, _ = embedded
    file = tmp_path / "output.safetensors"
    metadata = {"gradsharding.num_examples": "812"}
    safetensors.numpy.save_file({"w": np.ones(3)}, file, metadata=metadata)
    upload(file, access(issue_urls()), key)
    assert bucket.get(key) == file.read_bytes()
    upload(file, access(issue_urls()), key, num_examples=812, replace=True)
    assert metadata_in(bucket.get(key)) == {**metadata, "num_examples": "812"}
    upload(file, access(issue_urls()), key, num_examples=7, replace=True)
    assert metadata_in(bucket.get(key)) == {**metadata, "num_examples": "7"}


def test_npy_in_fortran_order_is_uploaded(embedded, issue_urls, key, tmp_path):
    bucket, _ = embedded
    values = np.arange(6.0).reshape(2, 3)
    np.save(tmp_path / "coef.npy", np.asfortranarray(values))
    upload(tmp_path / "coef.npy", access(issue_urls()), key, num_examples=3)
    np.testing.assert_equal(safetensors.numpy.load(bucket.get(key)), {"array": values})


def test_expired_urls_are_reported(embedded, folder, key):
    """The issuer's clock sets the reported expiration; the store's clock enforces it."""
    _, store = embedded
    plan = UrlRequest([(7, "clients", f"{folder}7/updates/")], [])
    issued = Issuer(store, timedelta(seconds=1), clock=lambda: 0.0).issue("ä 1", plan)
    store_access = access(issued)

    def refused():
        try:
            store_access.ask("look", "GET", key, accept=(404,))
        except StoreRefused as error:
            return error
        return None

    deadline = time.monotonic() + 30
    while (error := refused()) is None and time.monotonic() < deadline:
        time.sleep(0.1)
    assert error is not None
    assert error.code == "UrlsExpired"
    assert "1970-01-01 00:00:01 UTC" in str(error)


def test_federation_works_from_urls_alone(embedded, issue_urls, folder, key, tmp_path):
    bucket, _ = embedded
    bucket.put(f"{folder}6.safetensors", b"model")
    seen = bucket.stat(f"{folder}6.safetensors")
    at = ObjectLocation("clients", f"{folder}latest.json")
    federation = Federation(urls=issue_urls(pointer=at))
    assert federation.poll() is None
    now = Pointer(
        series="digits",
        state=SeriesState.COLLECTING,
        round=7,
        rounds=7,
        bucket="clients",
        prefix=f"{folder}7/updates/",
        min_count=1,
        max_count=None,
        deadline=None,
        content="Weights",
        model=Model("clients", seen.key, seen.etag, seen.size),
    )
    bucket.put(at.key, now.to_json())
    assert federation.poll() == now
    assert federation.wait(timeout_seconds=20).round == 7
    assert federation.download(tmp_path / "m").bytes == 5
    assert federation.upload({"w": np.ones(3)}, num_examples=2).key == key
    again = Federation(urls=issue_urls(pointer=at))
    with pytest.raises(TimeoutError, match=r"round 7.*ä 1"):
        again.wait(timeout_seconds=0)  # it finds its earlier upload


def test_federation_requires_a_pointer(issue_urls):
    with pytest.raises(ResourceError, match=r"'ä 1'.*pointer"):
        Federation(urls=issue_urls())
    with pytest.raises(TypeError):
        Federation()
    with pytest.raises(TypeError):
        Federation(urls=issue_urls(), client="b")
