"""Sites, coordinators and reducers retry the same responses, each through its own transport."""

from contextlib import closing
from math import inf

import pytest
from support.gateway_responses import (
    NGINX_FORBIDDEN,
    NGINX_HOST_REWRITTEN,
    NGINX_NO_ROUTE,
    NGINX_PRECONDITION_FAILED,
    NGINX_STORE_DOWN,
    NGINX_TOO_LARGE,
    TRAEFIK_NO_ROUTE,
)
from support.scripted_server import Reply, refusal, serving

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.transport.connection import operations
from gradsharding.client import Store
from gradsharding.errors import StoreRefused
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import ReducerFailure, Refused
from gradsharding_reducer.network import s3_client
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.responses import Request
from gradsharding_reducer.task import Outcome, UrlKind

HTML = {"Content-Type": "text/html"}

PASSING = {
    **{str(status): Reply(status) for status in (408, 425, 429, 499, 500, 504, 521, 530)},
    "IncompleteBody": refusal("IncompleteBody", 400),
    "RequestTimeout": refusal("RequestTimeout", 400),
    "ClientDisconnect": refusal("ClientDisconnect", 400),
    "KMS": refusal("KMS.ThrottlingException", 400),
    "OperationAborted": refusal("OperationAborted", 409),
    "other-conflict": refusal("ConcurrentModification", 409),
    "SlowDown": refusal("SlowDown", 503),
    "XMinioBackendDown": refusal("XMinioBackendDown", 400),
    "NoSuchBucket": refusal("NoSuchBucket", 404),
    "page-200": Reply(200, b"<html>Sign in</html>", HTML),
    "page-302": Reply(302, b"<html>Sign in</html>", HTML),
    "page-401": Reply(401, b"<!DOCTYPE html>"),
    "page-403": NGINX_FORBIDDEN,
    "page-404": NGINX_NO_ROUTE,
    "page-502": NGINX_STORE_DOWN,
    "text-404": TRAEFIK_NO_ROUTE,
}
FINAL = {
    "AccessDenied": refusal("AccessDenied"),
    "AccessDenied-as-html": refusal("AccessDenied", Content_Type="text/html"),
    "SignatureDoesNotMatch": NGINX_HOST_REWRITTEN,
    "ExpiredToken": refusal("ExpiredToken", 400),
    "InvalidArgument": refusal("InvalidArgument", 400),
    "NotImplemented": refusal("NotImplemented", 501),
    "full": refusal("XMinioStorageFull", 507),
    "page-405": Reply(405, b"<html>", HTML),
    "page-413": NGINX_TOO_LARGE,
}
REJECTIONS = (StoreRefused, Refused, ReducerFailure)


class OneObject:
    """A store whose next responses are ``faults``."""

    def __init__(self):
        self.content = b"old"
        self.faults = []
        self.endpoint = ""

    def respond(self, request):
        if self.faults:
            return self.faults.pop()
        if request.method == "GET":
            return Reply(200, self.content, {"ETag": '"e"'})
        self.content = request.body
        return Reply(200, b"", {"ETag": '"e"'})


class Site:
    def __init__(self, endpoint):
        self._store = Store(endpoint, "bucket", "KEY", "SECRET", retry_policy=RetryPolicy(pause=0))

    def read(self):
        return operations.read(self._store, "k", 4096)

    def write(self, body):
        operations.put_bytes(self._store, "k", body)


class Coordinator:
    def __init__(self, endpoint):
        keys = static("KEY", "SECRET")
        policy = RetryPolicy(pause=0)
        self._bucket = S3Bucket.connect(endpoint, "bucket", "us-east-1", keys, retry_policy=policy)

    def read(self):
        return self._bucket.get("k")

    def write(self, body):
        self._bucket.put("k", body)


class Reducer:
    def __init__(self, endpoint):
        self._allowed = AllowedOrigins((endpoint,))
        self._url = f"{endpoint}/bucket/k"

    def read(self):
        request = Request("GET", self._url, UrlKind.SOURCE, 0)
        with self._channel() as channel:
            return channel.send(request, 200, lambda response: response.read())

    def write(self, body):
        with self._channel() as channel:
            channel.put(self._url, UrlKind.RECORD, body)

    def _channel(self):
        policy = s3_client.RetryPolicy(longest_delay=0)
        return closing(s3_client.Channel(self._allowed, Cancellation(), inf, policy))


@pytest.fixture
def store():
    store = OneObject()
    with serving(store.respond) as (store.endpoint, _):
        yield store


@pytest.fixture(params=[Site, Coordinator, Reducer])
def client(request, store):
    client = request.param(store.endpoint)
    client.read()  # until a store has responded, a web page means a wrong endpoint
    return client


@pytest.mark.parametrize("name", PASSING)
def test_passing_fault_is_overcome(store, client, name):
    store.faults = [PASSING[name]] * 2
    client.write(b"new")
    store.faults = [PASSING[name]] * 2
    assert client.read() == b"new"


@pytest.mark.parametrize("name", FINAL)
def test_rejection_is_not_retried(store, client, name):
    store.faults = [FINAL[name]]
    with pytest.raises(REJECTIONS):
        client.write(b"new")
    store.faults = [FINAL[name]]
    with pytest.raises(REJECTIONS):
        client.read()


def test_cache_may_report_a_changed_object_with_its_own_page(store, client):
    store.faults = [NGINX_PRECONDITION_FAILED]
    with pytest.raises((StoreRefused, Refused)):
        client.read()


@pytest.mark.parametrize("reply", [NGINX_FORBIDDEN, Reply(403, b"Forbidden")])
def test_reducer_reports_only_the_stores_403_as_denied(store, reply):
    reducer = Reducer(store.endpoint)
    store.faults = [reply] * 100
    with pytest.raises(ReducerFailure, match="gateway"):
        reducer.read()

    store.faults = [refusal("AccessDenied")]
    with pytest.raises(Refused) as caught:
        reducer.read()
    assert caught.value.outcome is Outcome.DENIED
