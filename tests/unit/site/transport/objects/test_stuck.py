"""A site replaces an upload that fails while new writes work, but keeps its parts in an outage."""

from datetime import timedelta
from math import inf

import numpy as np
import pytest
import safetensors.numpy
from support.limiting_gateway import Gateway
from support.memory_store import MemoryStore
from support.strict_s3.messages import error

from gradsharding._shared.store.wire.error_mapping import NoWriteQuorum
from gradsharding._shared.store.wire.response import Response
from gradsharding._site.federation.access.lost_completion import LostCompletion
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import RetryPolicy, Store, UrlAccess, upload

MIB = 1 << 20
KEY = "1/a.safetensors"
QUICK = RetryPolicy(tries=3, pause=0.001)
UPDATE = {"w": np.arange(11 * MIB // 4, dtype=np.int32)}


class Minio(Gateway):
    """Loses its quorum at the request that ``begins`` selects, for that upload or for all writes."""

    def __init__(self, bucket):
        super().__init__(bucket)
        self.begins = lambda request: request.query.get("partNumber") == "2"
        self.is_outage = False
        self.routes_health = True
        self.failures_left = inf
        self.failed = set()
        self.stuck = None

    def _serve(self, request, stack):
        if request.target == "/minio/health/cluster":
            status = 503 if self.is_outage else 200
            response = error(status if self.routes_health else 404, "", "")
            response.body = b""
            response.headers["X-Minio-Write-Quorum"] = "3"
            return response
        upload_id = request.query.get("uploadId")
        if self.stuck is None and self.begins(request):
            self.stuck = upload_id
        is_affected = self.stuck and (self.is_outage or upload_id == self.stuck)
        if is_affected and request.method in ("PUT", "POST") and self.failures_left > 0:
            self.failures_left -= 1
            self.failed.add(request.operation)
            return error(503, "SlowDownWrite", "")
        return super()._serve(request, stack)

    def assert_delivered(self):
        assert np.array_equal(safetensors.numpy.load(self.bucket.get(KEY))["w"], UPDATE["w"])


@pytest.fixture
def minio():
    with MemoryStore() as memory, Minio(memory.bucket("clients")) as front:
        yield front


def connect(minio, kind):
    store = Store(minio.endpoint, "clients", "access", "secret", retry_policy=QUICK)
    if kind == "credentials":
        return store
    plan = UrlRequest([(1, "clients", "1/")], [], up_to=15 * MIB, max_request_bytes=5 * MIB)
    urls = Issuer(store, timedelta(hours=1)).issue("a", plan)
    return UrlAccess(urls, "clients", retry_policy=QUICK)


def send(access):
    return upload(UPDATE, access, KEY, num_examples=1, parallel=1, part_bytes=5 * MIB)


each_access = pytest.mark.parametrize("kind", ["credentials", "URLs"])


@each_access
@pytest.mark.parametrize("stuck_at", ["first part", "second part", "Complete"])
def test_stuck_upload_is_replaced(minio, kind, stuck_at):
    if stuck_at == "first part":
        minio.begins = lambda request: request.operation == "UploadPart"
    elif stuck_at == "Complete":
        minio.begins = lambda request: request.operation == "CompleteMultipartUpload"
    send(connect(minio, kind))
    minio.assert_delivered()
    assert minio.bucket.list_uploads(KEY) == ([] if kind == "credentials" else [minio.stuck])


@pytest.mark.parametrize(
    ("kind", "routes_health"), [("credentials", False), ("URLs", True), ("URLs", False)]
)
def test_outage_costs_no_stored_part(minio, kind, routes_health):
    access = connect(minio, kind)
    minio.is_outage = True
    minio.routes_health = routes_health
    with pytest.raises(NoWriteQuorum):
        send(access)
    assert "PutObject" not in minio.failed
    minio.failures_left = 0
    sent = send(access)
    assert sent.bytes_sent == sent.bytes - 5 * MIB
    minio.assert_delivered()


def test_outage_that_ends_as_the_site_gives_up_costs_no_stored_part(minio):
    access = connect(minio, "URLs")
    minio.is_outage = True
    minio.routes_health = False
    minio.failures_left = QUICK.tries**2
    with pytest.raises(NoWriteQuorum):
        send(access)
    assert minio.failures_left == 0
    sent = send(access)
    assert sent.bytes_sent == sent.bytes - 5 * MIB


def test_single_failure_costs_no_stored_part_without_retries(minio):
    store = Store(minio.endpoint, "clients", "access", "secret", retry_policy=RetryPolicy(tries=1))
    minio.failures_left = 1
    with pytest.raises(NoWriteQuorum):
        send(store)
    sent = send(store)
    assert sent.bytes_sent == sent.bytes - 5 * MIB


def test_upload_without_parts_is_bypassed_without_evidence(minio):
    minio.routes_health = False
    minio.begins = lambda request: request.operation == "UploadPart"
    send(connect(minio, "URLs"))
    minio.assert_delivered()


@each_access
def test_restart_of_a_server_costs_no_stored_part(minio, kind):
    minio.failures_left = 2 * QUICK.tries
    assert send(connect(minio, kind)).etag.endswith("-3")
    parts = [request for request in minio.requests if request.operation == "UploadPart"]
    assert [request.size for request in parts].count(5 * MIB) == 2


def test_update_that_exceeds_one_put_gets_a_remedy_that_works(minio):
    minio.limit(lambda request: request.size > 5 * MIB, 413)
    with pytest.raises(NoWriteQuorum, match="new URL file"):
        send(connect(minio, "URLs"))
    assert list(minio.bucket.list_parts(KEY, minio.stuck)) == [1]
    send(connect(minio, "URLs"))
    minio.assert_delivered()


def test_stuck_upload_that_the_runner_aborts_is_not_presumed_complete():
    def fail():
        raise NoWriteQuorum("SlowDownWrite")

    completion = LostCompletion(lambda: 0.0)
    with pytest.raises(NoWriteQuorum):
        completion.send("POST", "upload", fail)
    gone = Response(404, {}, b"<Error><Code>NoSuchUpload</Code></Error>")
    assert completion.send("POST", "upload", lambda: gone) is gone
