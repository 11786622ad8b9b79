"""Each rule and fault of the strict front, observed by a plain HTTP client."""

import base64
import hashlib
import uuid
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from email.message import Message
from urllib.parse import quote, urlencode

import pytest
import urllib3
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from support.strict_s3 import AWS, AWS_KMS, CEPH, LENIENT, R2, Fault, Request, StrictStore
from support.strict_s3.messages import Response, element
from support.strict_s3.profiles import WriteRateLimit

MIN_PART = 5 << 20
ENCRYPTION = "x-amz-server-side-encryption"


class Client:
    """Send requests that botocore presigned, to keys under a prefix of their own."""

    def __init__(self, front, pool):
        self.front, self.pool = front, pool
        self.prefix = f"{uuid.uuid4().hex}/"
        self.credentials = Credentials(front.access_key, front.secret_key)

    def send(self, method, key, body=None, *, signed=None, unsigned=None, expires=60, **query):
        path = "" if key is None else f"/{quote(self.prefix + key)}"
        url = f"{self.front.endpoint}/strict{path}?{urlencode(query, quote_via=quote)}"
        request = AWSRequest(method, url, signed)
        S3SigV4QueryAuth(self.credentials, "s3", "us-east-1", expires).add_auth(request)
        headers = {**(signed or {}), **(unsigned or {})}
        return self.pool.request(method, request.url, body=body, headers=headers)

    def create(self, key):
        return field(self.send("POST", key, uploads=""), "UploadId")

    def put_part(self, key, upload, number, body):
        return self.send("PUT", key, body, uploadId=upload, partNumber=number)

    def upload(self, key, *bodies):
        upload = self.create(key)
        parts = [self.put_part(key, upload, i, body) for i, body in enumerate(bodies, 1)]
        return upload, [part.headers["ETag"] for part in parts]

    def complete(self, key, upload, etags):
        parts = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
            for number, etag in enumerate(etags, 1)
        )
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        return self.send("POST", key, body, unsigned={"If-None-Match": "*"}, uploadId=upload)

    def delete(self, keys, checksum=True):
        objects = "".join(f"<Object><Key>{self.prefix}{key}</Key></Object>" for key in keys)
        body = f"<Delete>{objects}</Delete>".encode()
        return self.send("POST", None, body, signed=md5(body) if checksum else None, delete="")


@pytest.fixture
def connect(seaweedfs):
    seaweedfs.create_bucket("strict")
    with ExitStack() as stack:
        pool = stack.enter_context(urllib3.PoolManager(retries=False, timeout=60))
        yield lambda profile: Client(stack.enter_context(StrictStore(seaweedfs, profile)), pool)


def md5(body):
    return {"Content-MD5": base64.b64encode(hashlib.md5(body).digest()).decode()}


def field(response, name):
    return element(response.data.decode(), name)


def outcome(response):
    return response.status, field(response, "Code")


OK = 200, ""


def test_front_forwards_and_logs_requests(connect):
    client, body = connect(LENIENT), bytes(range(256)) * 10_000
    assert outcome(client.send("PUT", "a b+ü", body, unsigned=md5(body))) == OK
    assert client.send("GET", "a b+ü").data == body
    assert client.send("HEAD", "a b+ü").headers["Content-Length"] == str(len(body))
    assert client.send("GET", "a b+ü", unsigned={"Range": "bytes=3-4"}).data == b"\3\4"
    client.send("GET", "missing")
    log = client.front.requests
    assert [(one.operation, one.size, one.status, one.code) for one in log] == [
        ("PutObject", len(body), 200, None),
        ("GetObject", 0, 200, None),
        ("HeadObject", 0, 200, None),
        ("GetObject", 0, 206, None),
        ("GetObject", 0, 404, "NoSuchKey"),
    ]
    assert (log[0].bucket, log[0].key) == ("strict", f"{client.prefix}a b+ü")


@pytest.mark.parametrize("profile", [AWS, AWS_KMS], ids=str)
@pytest.mark.parametrize("header", [md5(b"x"), {"x-amz-meta-n": "1"}], ids=["md5", "x-amz"])
def test_aws_rejects_unsigned_header(connect, profile, header):
    client = connect(profile)
    rejected = client.send("PUT", "key", b"x", unsigned=header)
    assert outcome(rejected) == (403, "AccessDenied")
    assert [field(rejected, "HeadersNotSigned")] == [name.lower() for name in header]
    assert client.send("HEAD", "key").status == 404
    assert outcome(client.send("PUT", "key", b"x", signed=header)) == OK


def test_aws_requires_delete_checksum(connect):
    client = connect(AWS)
    client.send("PUT", "key", b"x")
    assert outcome(client.delete(["key"], checksum=False)) == (400, "InvalidRequest")
    assert client.send("HEAD", "key").status == 200
    assert outcome(client.delete(["key"])) == OK
    assert client.send("HEAD", "key").status == 404


@pytest.mark.parametrize(("profile", "metadata"), [(AWS, 2048), (R2, 8192)], ids=str)
def test_limits_accept_boundary_and_reject_beyond(profile, metadata):
    limits = profile.rules()[0]

    def code(method, target, body=b"", **headers):
        message = Message()
        for name, value in headers.items():
            message[name.replace("_", "-")] = value
        return limits(Request(method, target, message, body), lambda _: Response(200)).code

    def codes(over):
        return [
            code("PUT", "/b/k", **({} if over else {"Content_Length": "0"})),
            code("GET", "/b/" + "k" * (1024 + over)),
            code("POST", "/b/k?uploads", x_amz_meta_n="v" * (metadata - 1 + over)),
            code("PUT", f"/b/k?uploadId=u&partNumber={10_000 + over}", Content_Length="0"),
            code("GET", f"/b/k?X-Amz-Expires={604_800 + over}"),
            code("POST", "/b?delete", b"<Object></Object>" * (1000 + over)),
        ]

    assert codes(over=0) == [None] * 6
    assert codes(over=1) == [
        "MissingContentLength",
        "KeyTooLongError",
        "MetadataTooLarge",
        "InvalidArgument",
        "AuthorizationQueryParametersError",
        "MalformedXML",
    ]


@pytest.mark.parametrize("profile", [AWS, AWS_KMS], ids=str)
def test_aws_repeats_complete_for_same_parts_only(connect, profile):
    client = connect(profile)
    upload, etags = client.upload("key", b"x")
    first, second = client.complete("key", upload, etags), client.complete("key", upload, etags)
    assert outcome(first) == outcome(second) == OK
    assert b"\n    \n" in first.data
    assert field(second, "ETag") == client.send("HEAD", "key").headers["ETag"]
    assert client.complete("key", upload, ['"other"']).status >= 400
    assert client.complete("key", *client.upload("key", b"x")).status == 412


@pytest.mark.parametrize("profile", [AWS, AWS_KMS], ids=str)
def test_aws_keeps_only_latest_part(connect, profile):
    client = connect(profile)
    upload, older = client.upload("key", b"older")
    newer = client.put_part("key", upload, 1, b"newer").headers["ETag"]
    listed = client.send("GET", "key", uploadId=upload)
    assert (listed.data.count(b"<Part>"), field(listed, "ETag")) == (1, newer)
    assert outcome(client.complete("key", upload, older)) == (400, "InvalidPart")
    assert outcome(client.complete("key", upload, [newer])) == OK


@pytest.mark.parametrize("how", ["signed", "unsigned"])
def test_kms_object_etags_are_opaque_and_consistent(connect, how):
    client, key = connect(AWS_KMS), "a b+ü"
    writes = [client.send("PUT", key, b"same") for _ in range(2)]
    stale, etag = (write.headers["ETag"] for write in writes)
    assert len({stale, etag, f'"{hashlib.md5(b"same").hexdigest()}"'}) == 3
    for response in (writes[1], client.send("HEAD", key), client.send("GET", key)):
        assert (response.headers["ETag"], response.headers[ENCRYPTION]) == (etag, "aws:kms")
    query = {"list-type": "2", "encoding-type": "url", "prefix": client.prefix}
    listing = client.send("GET", None, **query)
    assert field(listing, "ETag") == etag
    assert ENCRYPTION not in listing.headers
    for method, body in (("GET", None), ("PUT", b"next")):
        assert client.send(method, key, body, **{how: {"If-Match": stale}}).status == 412
        assert client.send(method, key, body, **{how: {"If-Match": etag}}).status == 200


def test_kms_does_not_repair_invalid_signature(connect):
    client = connect(AWS_KMS)
    etag = client.send("PUT", "key", b"x").headers["ETag"]
    client.credentials = Credentials(client.front.access_key, "wrong")
    response = client.send("GET", "key", signed={"If-Match": etag})
    assert outcome(response) == (403, "SignatureDoesNotMatch")


def test_kms_part_etags_are_opaque_and_consistent(connect):
    client = connect(AWS_KMS)
    upload, stale = client.upload("key", b"same")
    part = client.put_part("key", upload, 1, b"same")
    etag, plain = part.headers["ETag"], f'"{hashlib.md5(b"same").hexdigest()}"'
    assert len({*stale, etag, plain}) == 3
    assert field(client.send("GET", "key", uploadId=upload), "ETag") == etag
    for wrong in (stale, [plain]):
        assert outcome(client.complete("key", upload, wrong)) == (400, "InvalidPart")
    done = client.complete("key", upload, [etag])
    assert part.headers[ENCRYPTION] == done.headers[ENCRYPTION] == "aws:kms"
    assert field(done, "ETag").endswith('-1"')
    assert client.send("GET", "key", unsigned={"If-Match": field(done, "ETag")}).data == b"same"


def test_ceph_rejects_quoted_if_match_on_put_only(connect):
    client = connect(CEPH)
    quoted = client.send("PUT", "key", b"first").headers["ETag"]
    assert client.send("PUT", "key", b"x", unsigned={"If-Match": quoted}).status == 412
    assert client.send("GET", "key", unsigned={"If-Match": quoted}).data == b"first"
    bare = {"If-Match": quoted.strip('"')}
    assert client.send("PUT", "key", b"second", unsigned=bare).status == 200
    assert client.send("PUT", "key", b"third", unsigned=bare).status == 412


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ((MIN_PART, MIN_PART, 1), OK),
        ((MIN_PART, MIN_PART), OK),
        ((MIN_PART + 1, MIN_PART, 1), (400, "InvalidPart")),
        ((MIN_PART, MIN_PART + 1), (400, "InvalidPart")),
    ],
)
def test_r2_requires_equal_parts(connect, sizes, expected):
    client = connect(R2)
    upload, etags = client.upload("key", *map(bytes, sizes))
    assert outcome(client.complete("key", upload, etags)) == expected


def test_r2_allows_one_write_per_second_and_key():
    now = 0.0
    limit = WriteRateLimit(clock=lambda: now)

    def send(method, key, forward=lambda _: Response(200)):
        return limit(Request(method, f"/bucket/{key}", Message()), forward).status

    assert send("PUT", "a") == 200
    now = 0.99
    assert [send("PUT", "a"), send("POST", "a?uploadId=u")] == [429, 429]
    assert [send("GET", "a"), send("PUT", "b"), send("PUT", "a?uploadId=u")] == [200] * 3
    now = 1.0
    assert send("PUT", "a", lambda _: Response(412)) == 412
    assert send("PUT", "a") == 200
    assert send("PUT", "c", lambda _: Response(send("PUT", "c"))) == 429  # a concurrent write


def test_r2_rejects_expired_url_with_400(connect):
    client = connect(R2)
    assert outcome(client.send("GET", "key")) == (404, "NoSuchKey")
    date = f"{datetime.now(UTC) - timedelta(minutes=2):%Y%m%dT%H%M%SZ}"
    url = f"{client.front.endpoint}/strict/key?X-Amz-Date={date}&X-Amz-Expires=60"
    assert outcome(client.pool.request("GET", url)) == (400, "ExpiredRequest")


def test_r2_reports_version_on_put_only_and_401_for_unknown_key(connect):
    client = connect(R2)
    assert "x-amz-version-id" in client.send("PUT", "key", b"x").headers
    assert "x-amz-version-id" not in client.send("GET", "key").headers
    client.credentials = Credentials("unknown", "unknown")
    assert outcome(client.send("GET", "key")) == (401, "Unauthorized")


def test_lost_response_still_writes(connect):
    client = connect(AWS)
    fault = client.front.inject(Fault.LOSE_RESPONSE)
    with pytest.raises(urllib3.exceptions.ProtocolError):
        client.send("PUT", "key", b"x")
    assert (fault.hits, client.send("GET", "key").data) == (1, b"x")


def test_unavailable_follows_predicate_and_count(connect):
    client = connect(AWS)
    fault = client.front.inject(Fault.UNAVAILABLE, lambda request: request.method == "PUT", 2)
    statuses = [client.send(method, "key").status for method in ("PUT", "GET", "PUT", "PUT")]
    assert (statuses, fault.hits) == ([503, 404, 503, 200], 2)


def test_flipped_bit_reaches_store(connect):
    client = connect(AWS)
    client.front.inject(Fault.FLIP_BIT, count=None)
    assert outcome(client.send("PUT", "key", b"abc", signed=md5(b"abc"))) == (400, "BadDigest")
    assert outcome(client.send("PUT", "key", b"abc")) == OK
    assert client.send("GET", "key").data == b"acc"


def test_complete_conflict_needs_new_upload(connect):
    client = connect(AWS)
    client.front.inject(Fault.COMPLETE_CONFLICT)
    first = client.upload("key", b"x")
    for _ in range(2):
        assert outcome(client.complete("key", *first)) == (409, "ConditionalRequestConflict")
    assert outcome(client.complete("key", *client.upload("key", b"x"))) == OK


def test_complete_error_in_200_allows_retry(connect):
    client = connect(AWS)
    client.front.inject(Fault.COMPLETE_ERROR_IN_200)
    upload = client.upload("key", b"x")
    assert outcome(client.complete("key", *upload)) == (200, "InternalError")
    assert client.send("HEAD", "key").status == 404
    assert outcome(client.complete("key", *upload)) == OK
