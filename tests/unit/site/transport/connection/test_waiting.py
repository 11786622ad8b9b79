"""Clients wait for rounds, and through store outages."""

import asyncio
import inspect
import json
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256

import numpy as np
import pytest
from support.memory_store import MemoryStore

from gradsharding._shared.documents.urls import ObjectLocation, Read, UpdateUrls
from gradsharding._site.transport.connection.waiting import retry_until_reachable
from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.client import (
    AsyncFederation,
    Federation,
    RetryPolicy,
    UrlAccess,
    UrlSet,
    download,
)
from gradsharding.errors import ResourceError, StoreUnreachable
from gradsharding.formats.names import is_of

POINTER, MODEL, UPDATE = "latest.json", "6.safetensors", "7/a.safetensors"
HOUR = timedelta(hours=1)


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        yield store.bucket("b-1")


@pytest.fixture
def urls(bucket):
    reads = tuple(
        Read(bucket.name, key, bucket.presign_get(key, None, HOUR))
        for key in (POINTER, MODEL, f"{MODEL}.manifest.json", UPDATE)
    )
    update = UpdateUrls(7, bucket.name, UPDATE, bucket.presign_put(UPDATE, HOUR), None)
    return UrlSet("a", 1 << 40, ObjectLocation(bucket.name, POINTER), None, reads, (update,))


def client(urls, tries):
    """Build a client that makes this many attempts per request."""
    store = UrlAccess(urls, urls.pointer.bucket, retry_policy=RetryPolicy(tries=tries, pause=0.001))
    return Federation(store, POINTER, client="a")


@pytest.fixture
def federation(urls):
    return client(urls, tries=2)


def collect(bucket):
    bucket.put(MODEL, b"model")
    seen = bucket.stat(MODEL)
    model = Model(bucket.name, MODEL, seen.etag, seen.size)
    now = Pointer(
        "digits", SeriesState.COLLECTING, 7, 7, bucket.name, "7/", 1, None, None, "Weights", model
    )
    bucket.put(POINTER, now.to_json())


def outage(bucket, requests, then=lambda: None):
    """Drop the next ``requests`` client requests, and call ``then`` before the following one."""
    left = [requests]

    def before(op, _key):
        if op.startswith("http"):
            left[0] -= 1
            if left[0] >= 0:
                raise ConnectionError
            if left[0] == -1:
                then()

    bucket.store.before = before
    return left


def test_outage_is_retried_and_reported_once(bucket, federation):
    left, messages = outage(bucket, 6, lambda: collect(bucket)), []
    assert federation.wait(timeout_seconds=30, poll_seconds=0.01, tell=messages.append).round == 7
    assert left[0] < 0
    assert len(messages) == 1
    assert bucket.origin in messages[0]
    assert "signature" not in messages[0]


def test_outage_is_raised_at_the_timeout(bucket, federation):
    outage(bucket, 10_000)
    with pytest.raises(StoreUnreachable):
        federation.wait(timeout_seconds=0.1, poll_seconds=0.01, tell=lambda _: None)


def test_retries_stop_at_the_timeout(bucket, urls):
    left = outage(bucket, 100_000)
    with pytest.raises(StoreUnreachable):
        client(urls, tries=10_000).wait(timeout_seconds=0.1, tell=lambda _: None)
    assert left[0] > 90_000


def test_endless_wait_retries_only_after_first_response(bucket, federation):
    left = outage(bucket, 10_000)
    with pytest.raises(StoreUnreachable):
        federation.wait(poll_seconds=0.01)
    left[0] = 0
    with pytest.raises(TimeoutError, match="not started"):
        federation.wait(timeout_seconds=0)
    outage(bucket, 6, lambda: collect(bucket))
    assert federation.wait(poll_seconds=0.01).round == 7


def test_poll_seconds_may_be_an_integer(bucket, federation):
    with pytest.raises(TimeoutError, match="not started"):
        federation.wait(timeout_seconds=0.05, poll_seconds=0)


def test_download_wait_retries_outages(bucket, urls, tmp_path):
    collect(bucket)
    store = UrlAccess(urls, bucket.name, retry_policy=RetryPolicy(tries=2, pause=0.001))
    requests = []

    def before(op, _key):
        if not op.startswith("http"):
            return
        requests.append(op)
        if 2 < len(requests) <= 8:  # the store has responded once
            raise ConnectionError
        if len(requests) == 9:
            bucket.put(f"{MODEL}.manifest.json", manifest_of(bucket, MODEL))

    bucket.store.before = before
    options = {"wait_seconds": 30, "poll_seconds": 0.01}
    assert download(store, MODEL, tmp_path / "m", **options).checked == "sha256"
    outage(bucket, 10_000)
    with pytest.raises(StoreUnreachable):  # the store never responds to this call
        download(store, MODEL, tmp_path / "m", **options)


def manifest_of(bucket, key):
    body = bucket.get(key)
    part = {"bytes": len(body), "sha256": sha256(body).hexdigest()}
    return json.dumps({"output": {"etag": bucket.stat(key).etag}, "parts": [part]}).encode()


def test_transfer_resumes_after_outage(bucket, federation, tmp_path):
    collect(bucket)
    federation.wait()
    outage(bucket, 5)
    messages = []
    got = retry_until_reachable(lambda: federation.download(tmp_path / "m"), messages.append, 0.01)
    assert (got.path.read_bytes(), len(messages)) == (b"model", 1)


def test_write_only_client_continues_after_restart(bucket, urls):
    """It cannot see its earlier update, which is kept and counts."""
    blind = replace(urls, reads=tuple(one for one in urls.reads if one.key != UPDATE))
    collect(bucket)
    for examples in (10, 20):
        federation = client(blind, tries=2)
        assert federation.wait(timeout_seconds=5).round == 7
        sent = federation.upload({"w": np.ones(3)}, num_examples=examples)
        assert (sent.bytes_sent > 0) is (examples == 10)
        assert b'"10"' in bucket.get(UPDATE)
        with pytest.raises(TimeoutError):
            federation.wait(timeout_seconds=0)


def test_pointer_with_non_model_key_is_rejected(bucket, federation):
    """The key becomes a local file name, so it must not name a script."""
    collect(bucket)
    bucket.put(POINTER, bucket.get(POINTER).replace(b'"6.safetensors"', b'"r/train.py"'))
    with pytest.raises(ResourceError, match=r"key.*\.safetensors"):
        federation.wait(timeout_seconds=5)


@pytest.mark.parametrize(
    ("name", "key", "is_its_own"),
    [("7", "digits/6/updates/17.safetensors", False), ("17", "digits/6/updates/17.safetensors", True),
     ("a.b", "digits/6/updates/axb.npy", False), ("h/7", "digits/12/updates/h/7.npy", True)],
)  # fmt: skip
def test_client_recognizes_only_its_own_updates(name, key, is_its_own):
    assert is_of(name, key, "digits/7/updates/") is is_its_own


def test_async_federation_has_the_same_signatures():
    calls = {name for name in vars(Federation) if not name.startswith("_")}
    for name in ("__init__", *(calls - {"waiting"})):  # both use it to implement wait
        blocking, awaitable = getattr(Federation, name), getattr(AsyncFederation, name)
        if isinstance(blocking, property):
            blocking, awaitable = blocking.fget, awaitable.fget
        assert inspect.signature(blocking) == inspect.signature(awaitable), name


def test_async_federation_takes_part_in_a_round(bucket, urls, tmp_path):
    federation = AsyncFederation(urls=urls)

    async def take_part():
        endless = asyncio.ensure_future(federation.wait(poll_seconds=0.01))
        with pytest.raises(TimeoutError):
            await federation.wait(timeout_seconds=0.05, poll_seconds=0.01)
        endless.cancel()
        assert await federation.poll() is None
        collect(bucket)
        now = await federation.wait(poll_seconds=0.01)
        assert await federation.poll() == now
        got = await federation.download(tmp_path / "m")
        sent = await federation.upload({"w": np.ones(3)}, num_examples=2)
        return now.round, got.bytes, sent.key

    assert asyncio.run(take_part()) == (7, 5, UPDATE)
    assert bucket.stat(UPDATE) is not None


@pytest.mark.parametrize(("max_count", "sites"), [(3, 3), (None, 100), (1000, 1000)])
def test_closing_round_is_polled_as_quickly_as_its_size_allows(
    bucket, federation, max_count, sites
):
    now = Pointer(
        "digits", SeriesState.COLLECTING, 7, 7, bucket.name, "7/", 1, max_count, None, "Weights", None
    )  # fmt: skip
    bucket.put(POINTER, now.to_json())
    federation.wait()
    bucket.put(POINTER, replace(now, state=SeriesState.AGGREGATING).to_json())
    assert federation.participation.estimate_sites(now) == sites
    # A slow read lengthens the pause, but never to the minute that an idle site would wait.
    assert sites / 500 <= federation.waiting(600, 60, print).look() < 60
