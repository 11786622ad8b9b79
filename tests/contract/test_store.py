"""The store behavior that the protocol relies on, tested on every store.

SeaweedFS runs behind the rules of AWS S3 and of Ceph, and the memory store must behave like AWS S3.
So must a trial's folder, apart from ``NOT_IN_A_FOLDER``.
The checks are those of ``gradsharding doctor``; ``tests/unit/shared/store/checks/test_checks.py`` shows that
each can fail.

To test another store too, set S3_CONTRACT_ENDPOINT, AWS credentials and, optionally,
S3_CONTRACT_BUCKET (default: contract).
"""

import io
import os
import uuid
from dataclasses import dataclass
from typing import Any

import pytest
import urllib3
from minio import Minio
from minio.versioningconfig import ENABLED, VersioningConfig
from support.folder_store import FolderWeb, opened_folder
from support.memory_store import MemoryStore
from support.strict_s3 import AWS, CEPH, StrictStore

from gradsharding._shared.store import Completion
from gradsharding._shared.store.checks import FACTS, Bench, Result, examine
from gradsharding._shared.store.checks.bench import md5
from gradsharding._shared.store.credentials import ambient, static
from gradsharding._shared.store.preflight import preflight
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.stuck_uploads import is_stuck
from gradsharding._shared.store.wire.retry import COORDINATOR_POLICY, RetryPolicy
from gradsharding._tools.trials.job import BUCKET
from gradsharding.client import Store as ClientStore
from gradsharding.errors import StoreRefused, StoreUnreachable

ENDPOINT = os.environ.get("S3_CONTRACT_ENDPOINT")


@dataclass
class Store:
    """A store under test: its buckets, and the operations that only clients use."""

    kind: str
    connect: Any
    name: str
    minio: Any = None
    client: Any = None

    def bucket(self, name=None, **options):
        return self.connect(name or self.name, **options)

    def upload(self, key, body, metadata):
        if self.kind == "folder":
            self.put_signed(key, body, {f"x-amz-meta-{name}": metadata[name] for name in metadata})
        elif self.minio is None:
            self.bucket().put(key, body, metadata)
        else:
            self.minio.put_object(self.name, key, io.BytesIO(body), len(body), metadata=metadata)

    def put_signed(self, key, body, headers):
        if self.client is None:
            self.bucket().put_signed(key, body, headers)
        else:
            self.client.ask(f"write {key!r}", "PUT", key, signed=headers, body=body)

    def versioned_bucket(self):
        if self.kind == "folder":
            return None
        if self.minio is None:
            return self.bucket()  # every bucket of this memory store is versioned
        name = f"versioned-{uuid.uuid4().hex[:8]}"
        self.minio.make_bucket(name)
        self.minio.set_bucket_versioning(name, VersioningConfig(ENABLED))
        return self.bucket(name)


def s3_store(kind, endpoint, credentials, name):
    keys = credentials.retrieve()
    secure = endpoint.startswith("https://")
    host = endpoint.split("//")[1]
    minio = Minio(
        host,
        keys.access_key,
        keys.secret_key,
        keys.session_token,
        secure=secure,
        region="us-east-1",
    )

    def connect(bucket, **options):
        return S3Bucket.connect(endpoint, bucket, "us-east-1", credentials, **options)

    client = ClientStore(endpoint, name, keys.access_key, keys.secret_key, keys.session_token)
    return Store(kind, connect, name, minio, client)


IMITATIONS = {"seaweedfs": AWS, "ceph": CEPH}
"""The kinds of store that are SeaweedFS behind a provider's rules."""

NOT_IN_A_FOLDER = ["urls-expire", "urls-do-one-thing", "etag-is-md5", "signed-checksum", "versions"]
"""It checks no signatures, expiry or MD5s. Like most buckets, it keeps no earlier versions."""

KINDS = [
    "folder",
    "memory",
    "memory, SeaweedFS's dialect",
    "seaweedfs",
    pytest.param("ceph", marks=pytest.mark.server),
]
if ENDPOINT:
    KINDS.append("external")


@pytest.fixture(scope="module", params=KINDS)
def store(request):
    if request.param in IMITATIONS:
        server = request.getfixturevalue("seaweedfs")
        server.create_bucket("contract")
        with StrictStore(server, IMITATIONS[request.param]) as front:
            credentials = static(server.access_key, server.secret_key)
            yield s3_store(request.param, front.endpoint, credentials, "contract")
    elif request.param == "folder":
        folder = request.getfixturevalue("tmp_path_factory").mktemp("trial")
        with opened_folder(folder) as opened:
            yield s3_store("folder", opened.endpoint, static("any", "any"), BUCKET)
    elif request.param == "external":
        external = s3_store(
            "external", ENDPOINT, ambient(), os.environ.get("S3_CONTRACT_BUCKET", "contract")
        )
        if not external.minio.bucket_exists(external.name):
            external.minio.make_bucket(external.name)
        yield external
    else:
        with MemoryStore(keep_both_parts=request.param != "memory", versioned=True) as memory:
            memory.bucket("contract")

            def connect(name, **_):
                return memory.bucket(name, create=False)

            yield Store(request.param, connect, "contract")


@pytest.fixture(scope="module")
def web():
    """A plain HTTP client, like a reducer's."""
    with urllib3.PoolManager(retries=False, timeout=30) as pool:
        yield pool


@pytest.fixture
def bench(store, web):
    """An empty folder for checks."""
    bench = Bench(
        store.bucket(),
        f"{uuid.uuid4().hex}/",
        FolderWeb() if store.kind == "folder" else web,
        store.upload,
        store.bucket(page_size=3),
        store.versioned_bucket(),
        put_signed=store.put_signed,
        authorize=getattr(store.bucket(), "authorize", None),
    )
    yield bench
    bench.tidy()


def test_all_checks_pass_and_clean_up(store, bench):
    reported = []
    exceptions = NOT_IN_A_FOLDER if store.kind == "folder" else []
    facts = [fact for fact in FACTS if fact.name not in exceptions]
    findings = examine(bench, reported.append, facts)
    assert [one.fact for one in findings] == facts
    broken = [(one.fact.name, one.saw) for one in findings if one.result is not Result.HOLDS]
    assert not any(one.prevents for one in findings), broken
    if store.kind != "external":
        limitations = ["complete-once"] if store.kind == "ceph" else []
        assert [name for name, _ in broken] == limitations, broken
    assert reported == findings
    assert bench.keys() == []


def test_preflight_passes_and_cleans_up(store):
    bucket, prefix = store.bucket(), f"{uuid.uuid4().hex}/"
    preflight(bucket, prefix)

    assert list(bucket.list(prefix)) == []


def test_upload_replaces_an_object_only_once(store):
    bucket = store.bucket()
    key = f"{uuid.uuid4().hex}/vector"
    bucket.put(key, b"earlier")
    upload = bucket.create_upload(key)
    etags = {1: bucket.put_part(key, upload, 1, b"current")}
    assert bucket.complete_replacing(key, upload, etags) is Completion.COMPLETED
    bucket.complete_replacing(key, upload, etags)
    assert bucket.get(key) == b"current"
    bucket.put(key, b"later")
    bucket.complete_replacing(key, upload, etags)
    assert bucket.get(key) == b"later"
    bucket.delete([key])


OPERATIONS = {
    "list": lambda bucket: list(bucket.list("x")),
    "stat": lambda bucket: bucket.stat("x"),
    "get": lambda bucket: bucket.get("x"),
    "read": lambda bucket: bucket.read("x", 0, 1, md5(b"")),
    "read_first": lambda bucket: bucket.read_first("x", 1, md5(b"")),
    "put": lambda bucket: bucket.put("x", b""),
    "put_new": lambda bucket: bucket.put_new("x", b""),
    "put_over": lambda bucket: bucket.put_over("x", b"", md5(b"")),
    "delete": lambda bucket: bucket.delete(["x"]),
    "create_upload": lambda bucket: bucket.create_upload("x"),
    "put_part": lambda bucket: bucket.put_part("x", "0" * 32, 1, b""),
    "complete_upload": lambda bucket: bucket.complete_upload("x", "0" * 32, {1: md5(b"")}),
    "list_parts": lambda bucket: bucket.list_parts("x", "0" * 32),
    "list_uploads": lambda bucket: bucket.list_uploads("x"),
    "abort_upload": lambda bucket: bucket.abort_upload("x", "0" * 32),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_missing_bucket_is_rejected(store, operation):
    if store.kind in IMITATIONS and operation in ("read", "read_first", "put_over"):
        pytest.skip("with If-Match, SeaweedFS does not report a missing bucket")
    with pytest.raises(StoreRefused, match="no-such-bucket") as refused:
        OPERATIONS[operation](store.bucket("no-such-bucket"))
    assert refused.value.code == "NoSuchBucket"


def test_etag_matches_the_listing(store):
    bucket, key = store.bucket(), uuid.uuid4().hex
    assert bucket.etag(key) is None
    bucket.put(key, b"1")
    assert [bucket.etag(key)] == [info.etag for info in bucket.list(key)]
    bucket.delete([key])


@pytest.mark.parametrize("has_model", [False, True])
def test_listing_of_a_models_key_shows_all_objects_of_its_round(store, has_model):
    """A series concludes from this one listing that a round has not started."""
    bucket, model = store.bucket(), f"{uuid.uuid4().hex}/model.safetensors"
    keys = [model] if has_model else []
    keys += [f"{model}.manifest.json", f"{model}.round/uid/1/plan.json", f"{model}.series.json"]
    for key in keys:
        bucket.put(key, b"1")
    assert [info.key for info in bucket.list(model)] == keys
    bucket.delete(keys)


def test_response_with_too_many_headers_is_rejected(store, request):
    """Any writer can give an object this much metadata."""
    if store.kind == "folder":
        pytest.skip("only an HTTP client limits the headers")
    if store.kind in IMITATIONS:  # the front has the same limit of 100 headers as the product
        server = request.getfixturevalue("seaweedfs")
        credentials = static(server.access_key, server.secret_key)
        store = s3_store(store.kind, server.endpoint, credentials, store.name)
    key = f"{uuid.uuid4().hex}/x"
    store.upload(key, b"body", {f"m{number}": "1" for number in range(120)})
    (listed,) = store.bucket().list(key)
    for operation in (lambda one: one.stat(key), lambda one: one.read_first(key, 1, listed.etag)):
        with pytest.raises(StoreRefused) as refused:
            operation(store.bucket())
        assert refused.value.code == "TooManyHeaders"
    store.bucket().delete([key])


class TestInvalidCredentials:
    """Errors from a real server name the cause and reveal no secrets."""

    @pytest.mark.parametrize("operation", OPERATIONS)
    @pytest.mark.parametrize("wrong", ["access key", "secret key"])
    def test_invalid_credentials_are_rejected(self, seaweedfs, operation, wrong):
        secret = "this-must-never-be-shown"
        keys = {"access key": (secret, "x" * 40), "secret key": (seaweedfs.access_key, secret)}[
            wrong
        ]
        bucket = S3Bucket.connect(seaweedfs.endpoint, "contract", "us-east-1", static(*keys))

        with pytest.raises(StoreRefused) as refused:
            OPERATIONS[operation](bucket)
        assert (
            refused.value.code
            == {"access key": "InvalidAccessKeyId", "secret key": "SignatureDoesNotMatch"}[wrong]
        )
        message = str(refused.value)
        assert seaweedfs.endpoint in message
        assert "'contract'" in message
        assert wrong in message
        assert secret not in message
        assert "Signature=" not in message


@pytest.fixture
def free_port():
    """A port without a listener."""
    import socket

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound but not listening: connections are refused
        yield taken.getsockname()[1]


@pytest.mark.parametrize("operation", [name for name in OPERATIONS if name != "complete_upload"])
def test_unreachable_endpoint_is_reported_without_secrets(free_port, operation):
    endpoint = f"http://127.0.0.1:{free_port}"
    bucket = S3Bucket.connect(
        endpoint,
        "contract",
        "us-east-1",
        static("KEY", "SECRET"),
        retry_policy=RetryPolicy(pause=0.01),
    )

    with pytest.raises(StoreUnreachable) as unreachable:
        OPERATIONS[operation](bucket)
    message = str(unreachable.value)
    assert endpoint in message
    assert "Signature" not in message
    assert "KEY" not in message


def test_coordinator_backoff_is_short():
    policy = COORDINATOR_POLICY
    waits = [policy.longest_pause(failures) for failures in range(1, policy.tries)]

    assert sum(waits) < 10


def test_checking_for_a_stuck_upload_changes_nothing(store):
    bucket = store.bucket()
    key = f"stuck/{uuid.uuid4().hex}"
    upload = bucket.create_upload(key)
    assert not is_stuck(bucket, key, upload)
    etag = bucket.put_part(key, upload, 1, b"part")
    assert not is_stuck(bucket, key, upload)
    assert bucket.stat(key) is None
    assert bucket.complete_upload(key, upload, {1: etag}) is Completion.COMPLETED
    assert not is_stuck(bucket, key, upload)
    assert bucket.get(key) == b"part"
