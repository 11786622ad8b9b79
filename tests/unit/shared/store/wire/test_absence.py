"""Only the store can say that a key is absent. A gateway's 404 is an outage."""

from contextlib import contextmanager
from itertools import chain, repeat

import pytest
from support.gateway_responses import (
    NGINX_NO_ROUTE,
    NGINX_STORE_DOWN,
    NGINX_STRIPPED_NO_SUCH_KEY,
    TRAEFIK_NO_ROUTE,
)
from support.scripted_server import Reply, serving

from gradsharding._shared.store import Completion
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.transport.connection import operations
from gradsharding.client import Store
from gradsharding.errors import StoreUnreachable

QUICK = RetryPolicy(tries=2, pause=0.001)
FOUND = Reply(200, b"x", {"ETag": '"e"', "Last-Modified": "Mon, 21 Dec 2026 14:00:00 GMT"})

COORDINATOR_REQUESTS = {
    "stat": lambda bucket: bucket.stat("k"),
    "etag": lambda bucket: bucket.etag("k"),
    "get": lambda bucket: bucket.get("k"),
    "read": lambda bucket: bucket.read("k", 0, 1, "e"),
    "list": lambda bucket: bucket.list("k"),
    "replace": lambda bucket: bucket.put_over("k", b"x", "e"),
    "delete": lambda bucket: bucket.delete(["k"]),
    "part": lambda bucket: bucket.put_part("k", "u", 1, b"x"),
    "parts": lambda bucket: bucket.list_parts("k", "u"),
    "abort": lambda bucket: bucket.abort_upload("k", "u"),
}
SITE_REQUESTS = {
    "head": lambda store: store.head("k"),
    "get": lambda store: operations.read_if_exists(store, "k", "read"),
    "read": lambda store: operations.read_range(store, "k", 0, 1, "e"),
    "parts": lambda store: operations.list_parts(store, "k", "u"),
    "complete": lambda store: operations.complete(store, "k", "u", {1: "e"}, replace=False),
    "abort": lambda store: operations.abort(store, "k", "u", 0.0),
}


@contextmanager
def receiving(*replies):
    """Yield a bucket that receives these replies in turn, and the last one from then on."""
    script = chain(replies, repeat(replies[-1]))
    with serving(lambda _request: next(script)) as (endpoint, _):
        keys = static("KEY", "SECRET")
        yield S3Bucket.connect(endpoint, "bucket", "us-east-1", keys, retry_policy=QUICK)


@pytest.mark.parametrize("name", COORDINATOR_REQUESTS)
def test_running_coordinator_sees_an_outage(name):
    with receiving(FOUND, TRAEFIK_NO_ROUTE) as bucket:
        bucket.stat("k")
        with pytest.raises(StoreUnreachable, match=r"404.*gateway"):
            COORDINATOR_REQUESTS[name](bucket)


@pytest.mark.parametrize("name", ["stat", "etag", "get"])
@pytest.mark.parametrize("reply", [TRAEFIK_NO_ROUTE, NGINX_NO_ROUTE])
def test_starting_coordinator_sees_an_outage_or_a_wrong_endpoint(name, reply):
    with receiving(reply) as bucket, pytest.raises(StoreUnreachable, match=r"404.*endpoint"):
        COORDINATOR_REQUESTS[name](bucket)


@pytest.mark.parametrize("name", SITE_REQUESTS)
def test_site_sees_an_outage(name):
    with serving(lambda _request: TRAEFIK_NO_ROUTE) as (endpoint, _):
        store = Store(endpoint, "bucket", "KEY", "SECRET", retry_policy=QUICK)
        with pytest.raises(StoreUnreachable, match=r"404.*route.*proxy_intercept_errors"):
            SITE_REQUESTS[name](store)


def test_completion_stays_unclear():
    with receiving(TRAEFIK_NO_ROUTE) as bucket:
        assert bucket.complete_upload("k", "u", {1: "e"}) is Completion.UNCLEAR


@pytest.mark.parametrize(
    "reply", [TRAEFIK_NO_ROUTE, NGINX_STORE_DOWN, Reply(520), Reply(526), Reply(530)]
)
def test_object_is_found_after_the_outage(reply):
    with receiving(reply, FOUND) as bucket:
        assert bucket.etag("k") == "e"
    with receiving(reply, FOUND) as bucket:
        assert bucket.get("k") == b"x"


@pytest.mark.parametrize("name", ["stat", "etag", "get"])
def test_store_needs_no_request_id_to_report_a_missing_key(name):
    with receiving(FOUND, NGINX_STRIPPED_NO_SUCH_KEY) as bucket:
        bucket.stat("other")
        assert COORDINATOR_REQUESTS[name](bucket) is None
