"""The preflight probe, on stores with and without atomic conditional writes."""

import uuid
from threading import Barrier, Event

import pytest
from support.memory_store import MemoryBucket, MemoryStore

from gradsharding._shared.store.preflight import preflight
from gradsharding.errors import StoreUnreachable, StoreUnsupported


@pytest.fixture
def operations():
    return []


@pytest.fixture
def name():
    """A unique bucket name, because results are cached by origin and name, and ports are reused."""
    return f"b-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def store(operations, name):
    with MemoryStore(after=lambda op, key: operations.append((op, key))) as store:
        store.bucket(name)
        yield store


class Racing(MemoryBucket):
    """Checks the condition and writes in separate steps, like SeaweedFS up to 4.16."""

    def __init__(self, store, name):
        super().__init__(store, name)
        self.all_have_looked = Barrier(8)

    def put_new(self, key, body):
        free = self.stat(key) is None
        self.all_have_looked.wait(60)
        if free:
            self.put(key, body)
        return free


def test_passing_bucket_is_probed_once(store, operations, name):
    preflight(store.bucket(name), "round/")
    assert [op for op, _ in operations] == ["put_new"] * 8 + ["delete"]
    [key] = {key for _, key in operations}
    assert key.startswith("round/probe-")

    preflight(store.bucket(name), "round/")
    assert len(operations) == 9
    preflight(store.bucket(f"{name}c"), "round/")
    assert len(operations) == 18


def test_non_atomic_store_is_rejected(store, name):
    bucket = Racing(store, name)

    message = rf"{store.origin}.*8 of 8.*'{name}'.*If-None-Match.*server pool"
    with pytest.raises(StoreUnsupported, match=message):
        preflight(bucket, "round/")
    assert list(bucket.list("")) == []


def test_store_without_a_winner_is_rejected(store, name):
    bucket = store.bucket(name)
    bucket.put_new = lambda key, body: False

    with pytest.raises(StoreUnsupported, match="0 of 8"):
        preflight(bucket, "round/")


def test_lost_response_is_inconclusive_and_cleans_up(store, name):
    bucket = store.bucket(name)
    put_new = bucket.put_new

    def lose_one_response(key, body):
        if put_new(key, body):
            raise StoreUnreachable("lost")
        return False

    bucket.put_new = lose_one_response
    with pytest.raises(StoreUnreachable):
        preflight(bucket, "round/")
    assert list(bucket.list("")) == []

    bucket.put_new = put_new
    preflight(bucket, "round/")


@pytest.mark.parametrize(
    ("host", "puts"),
    [
        ("federation.s3.eu-central-1.amazonaws.com", 1),
        ("a.bucket.s3.dualstack.us-gov-west-1.amazonaws.com", 1),
        ("s3.cn-north-1.amazonaws.com.cn", 1),
        ("s3.us-east-1.elb.amazonaws.com", 8),
        ("ec2-3-1-2-3.compute-1.amazonaws.com", 8),
        ("s3.eu-central-1.amazonaws.com.example.org", 8),
    ],
)
def test_aws_gets_a_single_put(store, name, operations, host, puts):
    preflight(MemoryBucket(store, name, f"https://{host}"), "run/")
    assert [op for op, _ in operations] == ["put_new"] * puts + ["delete"]


def throttle(bucket, bodies, *, write=False):
    """Make the conditional PUTs of these bodies run out of retries, after writing if ``write``."""
    put_new, first = bucket.put_new, Event()

    def throttled(key, body):
        if body not in bodies:
            won = put_new(key, body)
            first.set()
            return won
        if write:
            first.wait(60)
            bucket.put(key, body)
        raise StoreUnreachable("HTTP 429")

    bucket.put_new = throttled
    return bucket


@pytest.mark.parametrize("throttled", [3, 7])
def test_preflight_passes_with_throttled_losers(store, name, throttled):
    bucket = throttle(store.bucket(name), [b"%d" % number for number in range(throttled)])
    preflight(bucket, "round/")
    assert list(bucket.list("")) == []


def test_preflight_counts_unacknowledged_overwrite(store, name):
    with pytest.raises(StoreUnsupported, match="2 of 8"):
        preflight(throttle(store.bucket(name), [b"0"], write=True), "round/")


def test_throttling_does_not_hide_ignored_condition(store, name):
    bucket = store.bucket(name)
    bucket.put_new = lambda key, body: bucket.put(key, body) or True
    with pytest.raises(StoreUnsupported, match="2 of 8"):
        preflight(throttle(bucket, [b"%d" % number for number in range(7)]), "round/")
