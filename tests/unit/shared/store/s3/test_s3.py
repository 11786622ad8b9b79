"""S3Bucket against a misbehaving server: retries, and the interpretation of responses."""

import io
import ssl
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qs, urlsplit

import pytest
import urllib3
from support.servers import HttpServer

from gradsharding._shared.store import Completion
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.stuck_uploads import is_stuck
from gradsharding._shared.store.wire import tls
from gradsharding._shared.store.wire.connections import clock_offset
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding.errors import ObjectGone, StoreRefused, StoreUnreachable

HANG_UP = None
DAY = timedelta(days=1)
OBJECT = {"ETag": '"e"', "Last-Modified": "Mon, 21 Dec 2026 14:00:00 GMT"}


def error(code):
    return f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>secret text</Message></Error>".encode()


def elsewhere(region):
    """Build the headers that redirect to a bucket's region."""
    return {"Location": "http://127.0.0.1:1/", "x-amz-bucket-region": region}


@contextmanager
def scripted(*responses, headers=None):
    """Yield a bucket whose server gives these responses in turn: (status, body) or HANG_UP."""
    script = list(responses)
    requests = []

    class Front(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, *args):
            """Silent."""

        def respond(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            requests.append((self.command, self.path, dict(self.headers), body))
            planned = script.pop(0)
            if planned is HANG_UP:
                self.close_connection = True
                return
            status, content, *more = planned
            self.send_response_only(status)
            for name, value in {
                "Content-Length": str(len(content)),
                **(headers or {}),
                **dict(*more),
            }.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(content)

        do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = respond  # noqa: N815

    with HttpServer(("127.0.0.1", 0), Front) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            bucket = S3Bucket.connect(
                f"http://127.0.0.1:{server.server_port}", "bucket", "us-east-1", static("KEY", "SECRET"),
                retry_policy=RetryPolicy(tries=5, pause=0.001),
            )  # fmt: skip
            bucket.requests = requests
            yield bucket
            assert script == []
        finally:
            server.shutdown()
            thread.join()


class TestRetries:
    @pytest.mark.parametrize(
        "trouble",
        [
            HANG_UP,
            (503, error("SlowDown")),
            (429, b""),
            (500, b"<html>"),
            (400, error("KMS.ThrottlingException")),
        ],
    )
    def test_transient_failure_is_retried(self, trouble):
        with scripted(trouble, trouble, (200, b"body")) as bucket:
            assert bucket.get("x") == b"body"

    def test_failed_read_carries_its_code_and_key(self):
        with (
            scripted(*[(500, error("InternalError"))] * 5) as bucket,
            pytest.raises(StoreUnreachable) as caught,
        ):
            bucket.read_first("x", 8, "etag")
        failure = caught.value
        assert (failure.code, failure.bucket, failure.key) == ("InternalError", bucket.name, "x")

    def test_retries_are_bounded(self):
        with (
            scripted(*[(503, error("SlowDown"))] * 5) as bucket,
            pytest.raises(StoreUnreachable, match="SlowDown"),
        ):
            bucket.put("x", b"")

    @pytest.mark.parametrize(
        "trouble",
        [
            HANG_UP,
            (503, error("SlowDown")),
            (500, error("InternalError")),
            (400, error("RequestTimeout")),
        ],
    )
    def test_conditional_put_is_retried(self, trouble):
        with scripted(trouble, (200, b"")) as bucket:
            assert bucket.put_new("x", b"")
            assert [headers["If-None-Match"] for _, _, headers, _ in bucket.requests] == ["*", "*"]

    @pytest.mark.parametrize("trouble", [HANG_UP, (503, b"")])
    @pytest.mark.parametrize(("stored", "won"), [(b"mine", True), (b"theirs", False)])
    def test_412_after_ambiguous_attempt_is_resolved_by_content(self, trouble, stored, won):
        with scripted(trouble, (412, b""), (200, stored)) as bucket:
            assert bucket.put_new("x", b"mine") is won
        replaced = [] if won else [(200, b"", OBJECT)]
        with scripted(trouble, (412, b""), (200, stored), *replaced) as bucket:
            assert bucket.put_over("x", b"mine", "older") is won

    def test_412_after_throttling_is_a_loss(self):
        with scripted((429, b""), (412, b"")) as bucket:
            assert not bucket.put_new("x", b"mine")

    def test_damaged_write_is_sent_again_with_signed_checksum(self):
        with scripted((400, error("BadDigest")), (200, b"")) as bucket:
            bucket.put("x", b"body")
        for _, path, headers, _ in bucket.requests:
            assert parse_qs(urlsplit(path).query)["X-Amz-SignedHeaders"] == ["content-md5;host"]
            assert headers["Content-MD5"] == "hBotaJrYa9FhFEdFPCLG/A=="

    def test_bare_etag_is_used_once_the_store_rejects_a_true_condition(self):
        with scripted((412, b""), (200, b"", OBJECT), (200, b""), (412, b"")) as bucket:
            assert bucket.put_over("x", b"body", "e")
            assert not bucket.put_over("x", b"body", "e")
        sent = [headers["If-Match"] for method, _, headers, _ in bucket.requests if method == "PUT"]
        assert sent == ['"e"', "e", "e"]

    def test_conflict_is_retried_with_its_condition(self):
        with scripted(
            (409, error("ConditionalRequestConflict")), (412, error("PreconditionFailed"))
        ) as bucket:
            assert not bucket.put_new("x", b"")
            assert [headers["If-None-Match"] for _, _, headers, _ in bucket.requests] == ["*", "*"]
        with (
            scripted(*[(409, error("ConditionalRequestConflict"))] * 5) as bucket,
            pytest.raises(StoreUnreachable),
        ):
            bucket.put_new("x", b"")

    def test_put_over_skips_replaced_or_missing_object(self):
        replaced = (412, error("PreconditionFailed")), (200, b"", OBJECT)
        with scripted(*replaced, (404, error("NoSuchKey"))) as bucket:
            assert not bucket.put_over("x", b"", "older")
            assert not bucket.put_over("x", b"", "older")
        sent = [headers["If-Match"] for method, _, headers, _ in bucket.requests if method == "PUT"]
        assert sent == ['"older"', '"older"']

    def test_put_over_falls_back_to_unconditional_write(self):
        with scripted((501, error("NotImplemented")), (200, b"")) as bucket:
            assert bucket.put_over("x", b"body", "e")
            assert "If-Match" not in bucket.requests[1][2]

    def test_truncated_body_is_read_again(self):
        with scripted(
            (200, b"bo", {"Content-Length": "4", "Connection": "close"}), (200, b"body")
        ) as bucket:
            assert bucket.get("x") == b"body"


class TestComplete:
    @pytest.mark.parametrize(
        ("response", "meaning"),
        [
            ((200, b"<CompleteMultipartUploadResult/>"), Completion.COMPLETED),
            ((200, b" \n<CompleteMultipartUploadResult xmlns='http://s3'/>"), Completion.COMPLETED),
            ((200, error("InternalError")), Completion.UNCLEAR),
            ((200, error("InvalidPart")), Completion.INVALID_PART),
            ((200, error("NoSuchUpload")), Completion.NO_SUCH_UPLOAD),
            ((200, error("PreconditionFailed")), Completion.KEY_EXISTS),
            ((200, b""), Completion.UNCLEAR),
            ((200, b"<html>"), Completion.UNCLEAR),
            ((400, error("InvalidPartOrder")), Completion.INVALID_PART),
            ((400, error("EntityTooSmall")), Completion.INVALID_PART),
            ((400, error("RequestTimeout")), Completion.UNCLEAR),
            ((404, error("NoSuchUpload")), Completion.NO_SUCH_UPLOAD),
            ((409, error("ConditionalRequestConflict")), Completion.CONFLICT),
            ((200, error("ConditionalRequestConflict")), Completion.CONFLICT),
            ((412, b""), Completion.KEY_EXISTS),
            ((500, error("InternalError")), Completion.UNCLEAR),
            (HANG_UP, Completion.UNCLEAR),
        ],
    )
    def test_response_maps_to_completion(self, response, meaning):
        with scripted(response) as bucket:
            assert bucket.complete_upload("x", "id", {2: "b", 1: "a"}) is meaning
            [(method, path, headers, body)] = bucket.requests
        assert (method, headers["If-None-Match"]) == ("POST", "*")
        assert parse_qs(urlsplit(path).query)["uploadId"] == ["id"]
        assert body == (
            b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>&quot;a&quot;</ETag></Part>"
            b"<Part><PartNumber>2</PartNumber><ETag>&quot;b&quot;</ETag></Part></CompleteMultipartUpload>"
        )

    @pytest.mark.parametrize("status", [429, 503])
    def test_throttled_request_is_retried(self, status):
        with scripted((status, b""), (200, b"<CompleteMultipartUploadResult/>")) as bucket:
            assert bucket.complete_upload("x", "id", {1: "a"}) is Completion.COMPLETED
        with scripted(*[(status, b"")] * 5) as bucket:
            assert bucket.complete_upload("x", "id", {1: "a"}) is Completion.UNCLEAR

    @pytest.mark.parametrize(("code", "times"), [("NoSuchBucket", 3), ("AccessDenied", 1)])
    def test_definite_error_is_raised(self, code, times):
        responses = [(404, error(code))] * times
        with scripted(*responses) as bucket, pytest.raises(StoreRefused) as refused:
            bucket.complete_upload("x", "id", {1: "a"})
        assert refused.value.code == code


class TestUntrustedResponses:
    """Responses of a store, or of anything in its place, are validated."""

    @pytest.mark.parametrize(
        "body",
        [
            b"", b"<html><body>secret</body></html>", b"{}", b"\xff\xfe", b"<ListBucketResult>",
            b'<!DOCTYPE x [<!ENTITY a "aa">]><ListBucketResult><Contents><Key>&a;</Key></Contents></ListBucketResult>',
            '<?xml version="1.0" encoding="utf-16"?><!DOCTYPE x [<!ENTITY a "b">]><ListBucketResult/>'.encode("utf-16"),
            b"<ListBucketResult><Contents><Key>x</Key><Size>-1</Size></Contents></ListBucketResult>",
            b"<ListBucketResult><Contents><Size>1</Size><LastModified>?</LastModified></Contents></ListBucketResult>",
            b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        ],
    )  # fmt: skip
    def test_malformed_listing_is_rejected(self, body):
        with (
            scripted((200, body)) as bucket,
            pytest.raises(StoreRefused) as raised,
        ):
            bucket.list("")
        assert raised.value.code == "MalformedAnswer"
        assert "secret" not in str(raised.value)

    def test_repeated_continuation_token_is_rejected(self):
        more = b"<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>"
        page = b"<ListBucketResult>" + more + b"</ListBucketResult>"
        with scripted((200, page), (200, page)) as bucket, pytest.raises(StoreRefused):
            bucket.list("")

    @pytest.mark.parametrize("code", ["<script>", "a b", "x" * 65, "\x1b[2J", ""])
    def test_malformed_error_code_is_not_shown(self, code):
        body = f"<Error><Code><![CDATA[{code}]]></Code></Error>".encode()
        with (
            scripted((403, body)) as bucket,
            pytest.raises(StoreRefused, match=r"\(HTTP 403\)") as refused,
        ):
            bucket.get("x")
        assert refused.value.code == "HTTP403"

    def test_oversized_body_is_rejected(self):
        flood = (206, bytes(1 << 20), {"Content-Range": "bytes 0-9/10"})
        with scripted(flood) as bucket, pytest.raises(StoreRefused, match="more than") as refused:
            bucket.read("x", 0, 10, "etag")
        assert refused.value.code == "TooLong"

    @pytest.mark.parametrize(
        "response",
        [
            (200, b"0123456789"), (206, b"0123456789"), (206, b"0123456789", {"Content-Range": "bytes 1-10/20"}),
            (206, b"0123456789", {"Content-Range": "items 0-9/20"}),
            (206, b"0123456789x", {"Content-Range": "bytes 0-10/20"}),
        ],
    )  # fmt: skip
    def test_read_requires_the_exact_range(self, response):
        with scripted(response) as bucket, pytest.raises(StoreRefused) as refused:
            bucket.read("x", 0, 10, "etag")
        assert refused.value.code == "MalformedAnswer"

    @pytest.mark.parametrize(
        "date", ["31 Dec 9999 23:59:59 -0100", f"1 Jan {'9' * 20} 00:00:00 GMT"]
    )
    def test_out_of_range_last_modified_is_rejected(self, date):
        response = 206, b"01", {**OBJECT, "Last-Modified": date, "Content-Range": "bytes 0-1/2"}
        with scripted(response) as bucket, pytest.raises(StoreRefused) as refused:
            bucket.read_first("x", 2, "e")
        assert refused.value.code == "MalformedAnswer"

    @pytest.mark.parametrize("appeared", [(206, b"0", {}), (403, error("InvalidObjectState"), {})])
    def test_key_that_was_missing_takes_one_request_until_it_appears(self, appeared):
        about = {"ETag": '"etag"', "Last-Modified": "Fri, 25 Dec 2026 04:00:00 GMT"}
        missing = (404, error("NoSuchKey"), {})
        found = (200, b"01234", about)
        with scripted(missing, missing, missing, appeared, found, found) as bucket:
            assert [bucket.stat("x"), bucket.stat("x")] == [None, None]
            assert [bucket.stat("x").size, bucket.stat("x").size] == [5, 5]
            methods = [request[0] for request in bucket.requests]
        assert methods == ["HEAD", "GET", "GET", "GET", "HEAD", "HEAD"]

    def test_unknown_size_is_fetched_with_head(self):
        about = {"ETag": '"etag"', "Last-Modified": "Fri, 25 Dec 2026 04:00:00 GMT"}
        responses = (206, b"01", {**about, "Content-Range": "bytes 0-1/*"}), (200, b"01234", about)
        with scripted(*responses) as bucket:
            info, first = bucket.read_first("x", 2, "etag")
        assert (info.size, first) == (5, b"01")
        with scripted(*responses) as bucket, pytest.raises(ObjectGone, match="overwritten"):
            bucket.read_first("x", 2, "an-older-one")

    def test_redirect_is_not_followed_and_names_region(self):
        moved = (301, error("PermanentRedirect"), elsewhere("eu-west-1"))
        with (
            scripted(moved, moved) as bucket,
            pytest.raises(StoreRefused, match="eu-west-1"),
        ):
            bucket.get("x")

    def test_invalid_region_is_not_used(self):
        moved = (400, error("AuthorizationHeaderMalformed"), elsewhere("evil.example/"))
        with scripted(moved) as bucket, pytest.raises(StoreRefused, match="region") as raised:
            bucket.get("x")
        assert "evil" not in str(raised.value)

    def test_404_without_s3_code_is_not_a_missing_object(self):
        with scripted(*[(404, b"<html>")] * 5) as bucket, pytest.raises(StoreUnreachable):
            bucket.get("x")
        with scripted((404, error("NoSuchKey"))) as bucket, pytest.raises(ObjectGone):
            bucket.read("x", 0, 1, "etag")

    def test_failed_deletion_is_reported(self):
        failed = b"<DeleteResult><Error><Key>x</Key><Code>AccessDenied</Code><Message>m</Message></Error></DeleteResult>"
        with (
            scripted((200, failed)) as bucket,
            pytest.raises(StoreRefused, match="delete") as refused,
        ):
            bucket.delete(["x"])
        assert refused.value.code == "AccessDenied"

    def test_throttled_deletion_is_retried(self):
        failed = b"<DeleteResult><Error><Key>x</Key><Code>SlowDown</Code></Error></DeleteResult>"
        with scripted((200, failed), (200, b"<DeleteResult/>")) as bucket:
            bucket.delete(["x"])
            assert len(bucket.requests) == 2
        with scripted(*[(200, failed)] * 5) as bucket, pytest.raises(StoreUnreachable):
            bucket.delete(["x"])


def test_redirect_without_region_suggests_https():
    to = {"Location": "https://minio.example/x"}
    with (
        scripted((301, b"<html>moved</html>", to)) as bucket,
        pytest.raises(StoreRefused, match="https://"),
    ):
        bucket.get("x")


def test_bucket_region_is_corrected():
    """The correction also applies to presigned URLs, at any endpoint."""
    refused = (400, error("AuthorizationQueryParametersError"), elsewhere("eu-west-1"))
    with scripted(refused, (200, b"found")) as bucket:
        outside = bucket.reached_at("https://store.example")
        assert bucket.get("x") == b"found"
        for url in (bucket.presign_get("x", None, DAY), outside.presign_get("x", None, DAY)):
            assert "%2Feu-west-1%2Fs3%2F" in url


def test_aws_endpoint_follows_bucket_region(monkeypatch):
    responses = [(301, elsewhere("eu-west-1"), b""), (200, {}, b"found")]
    hosts = []

    def send(pool, _method, _target, **_):
        hosts.append(pool.host)
        status, headers, body = responses.pop(0)
        return urllib3.HTTPResponse(io.BytesIO(body), headers, status, preload_content=False)

    monkeypatch.setattr(urllib3.HTTPConnectionPool, "urlopen", send)
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: pytest.fail("a request escaped the mock"))
    at, keys = "https://s3.us-east-1.amazonaws.com", static("KEY", "SECRET")
    bucket = S3Bucket.connect(at, "federation", "us-east-1", keys)
    assert bucket.get("x") == b"found"
    assert [host.partition(".")[2] for host in hosts] == [
        f"s3.{region}.amazonaws.com" for region in ("us-east-1", "eu-west-1")
    ]
    assert bucket.origin == f"https://{hosts[1]}"


def test_listing_is_paginated_and_sorted_bytewise():
    def page(keys, more):
        rows = "".join(
            f'<Contents><Key>{key}</Key><Size>1</Size><ETag>"e"</ETag><LastModified>2026-01-02T03:04:05.999Z</LastModified>'
            "</Contents>"
            for key in keys
        )
        after = (
            "<IsTruncated>true</IsTruncated><NextContinuationToken>a+b/</NextContinuationToken>"
            * more
        )
        return (
            200,
            f"<ListBucketResult xmlns='http://s3'>{rows}{after}</ListBucketResult>".encode(),
        )

    with scripted(page(["a/b", "%C3%A4+x"], True), page(["a-b", "a%2Bb"], False)) as bucket:
        infos = list(bucket.list("p&q"))
        first, second = (parse_qs(urlsplit(path).query) for _, path, _, _ in bucket.requests)
    assert [info.key for info in infos] == ["a+b", "a-b", "a/b", "ä x"]
    assert {(info.etag, info.last_modified) for info in infos} == {("e", "2026-01-02T03:04:05Z")}
    assert (first["prefix"], "continuation-token" in first) == (["p&q"], False)
    assert second["continuation-token"] == ["a+b/"]


class TestClocks:
    NOW = datetime(2026, 6, 1, 12, tzinfo=UTC)

    @pytest.mark.parametrize(
        ("theirs", "offset"),
        [
            (NOW + timedelta(seconds=59), timedelta(0)),
            (NOW - timedelta(seconds=59), timedelta(0)),
            (NOW + timedelta(seconds=90), timedelta(seconds=80)),
            (NOW - DAY, -DAY - timedelta(seconds=10)),
        ],
    )
    def test_offset_within_a_minute_is_ignored(self, theirs, offset):
        """The response took 10 s, which must not count as clock offset."""
        header = format_datetime(theirs, usegmt=True)
        assert clock_offset(header, self.NOW, self.NOW + timedelta(seconds=10)) == offset

    @pytest.mark.parametrize("header", ["", "yesterday", "Mon, 99 Foo 2026 00:00:00 GMT"])
    def test_invalid_date_header_is_ignored(self, header):
        assert clock_offset(header, self.NOW, self.NOW) == timedelta(0)

    def test_skewed_request_is_signed_again_with_store_clock(self):
        theirs = datetime.now(UTC) + DAY
        date = {"Date": format_datetime(theirs, usegmt=True)}
        with scripted((403, error("RequestTimeTooSkewed"), date), (412, b"", date)) as bucket:
            assert not bucket.put_new("x", b"")
            url = bucket.presign_get("x", None, timedelta(minutes=1))
            late = bucket.requests[1][1]
        for signed in (late, url):
            [moment] = parse_qs(urlsplit(signed).query)["X-Amz-Date"]
            assert abs(datetime.strptime(moment, "%Y%m%dT%H%M%S%z") - theirs) < timedelta(minutes=2)

    def test_403_after_clock_correction_is_final(self):
        """The local clock is a day behind, and the permission is missing too."""
        late = {"Date": format_datetime(datetime.now(UTC) + DAY, usegmt=True)}
        with (
            scripted(*[(403, error("AccessDenied"), late)] * 2) as bucket,
            pytest.raises(StoreRefused, match="AccessDenied"),
        ):
            bucket.get("x")

    def test_403_without_clock_skew_is_final(self):
        with (
            scripted((403, error("AccessDenied"))) as bucket,
            pytest.raises(StoreRefused, match="AccessDenied"),
        ):
            bucket.get("x")


class TestConnect:
    def test_aws_defaults_to_virtual_host_style(self):
        bucket = S3Bucket.connect(None, "bucket", "eu-west-1", static("KEY", "SECRET", "TOKEN"))
        url = bucket.presign_part("a b", "id", 7, DAY)

        assert bucket.origin == "https://bucket.s3.eu-west-1.amazonaws.com"
        assert url.startswith(f"{bucket.origin}/a%20b?")
        query = parse_qs(urlsplit(url).query)
        assert query["X-Amz-Security-Token"] == ["TOKEN"]
        assert (query["partNumber"], query["uploadId"], query["X-Amz-Expires"]) == (
            ["7"],
            ["id"],
            ["86400"],
        )

    def test_other_stores_default_to_path_style(self):
        bucket = S3Bucket.connect(
            "https://minio.example:443/", "bucket", "us-east-1", static("KEY", "SECRET")
        )

        assert bucket.origin == "https://minio.example"
        address, _, query = bucket.presign_get("x", "v1", DAY).partition("?")
        assert address == "https://minio.example/bucket/x"
        assert parse_qs(query)["versionId"] == ["v1"]

    @pytest.mark.parametrize(
        ("endpoint", "name", "origin"),
        [
            ("https://s3.amazonaws.com", "b-1", "https://b-1.s3.eu-west-1.amazonaws.com"),
            ("https://s3-us-west-2.amazonaws.com", "b-1", "https://b-1.s3.eu-west-1.amazonaws.com"),
            ("https://s3.dualstack.us-east-1.amazonaws.com", "b-1", "https://b-1.s3.dualstack.eu-west-1.amazonaws.com"),
            ("https://s3-fips.us-east-1.amazonaws.com", "b-1", "https://b-1.s3-fips.eu-west-1.amazonaws.com"),
            ("https://s3-accelerate.amazonaws.com", "b-1", "https://b-1.s3-accelerate.amazonaws.com"),
            ("https://oss-eu-west-1.aliyuncs.com", "b-1", "https://b-1.oss-eu-west-1.aliyuncs.com"),
            ("https://lb.eu-west-1.elb.amazonaws.com", "b-1", "https://lb.eu-west-1.elb.amazonaws.com"),
            (None, "b.1", "https://s3.eu-west-1.amazonaws.com"),
        ],
    )  # fmt: skip
    def test_default_origin_of_known_providers(self, endpoint, name, origin):
        assert S3Bucket.connect(endpoint, name, "eu-west-1", static("K", "S")).origin == origin

    @pytest.mark.parametrize(
        ("endpoint", "style", "origin", "path"),
        [
            ("https://minio.example:9000", "VirtualHost", "https://bucket.minio.example:9000", "/"),
            ("http://minio", "VirtualHost", "http://bucket.minio", "/"),
            ("http://minio", "Path", "http://minio", "/bucket/"),
            (None, "Path", "https://s3.us-east-1.amazonaws.com", "/bucket/"),
        ],
    )
    def test_explicit_addressing_style_is_used(self, endpoint, style, origin, path):
        keys = static("KEY", "SECRET")
        bucket = S3Bucket.connect(endpoint, "bucket", "us-east-1", keys, addressing_style=style)

        assert bucket.origin == origin
        for url in (bucket.presign_put("a/b", DAY), bucket.presign_get("a/b", None, DAY)):
            assert url.startswith(f"{origin}{path}a/b?")

    def test_signs_for_another_endpoint(self):
        bucket = S3Bucket.connect(
            "http://minio:9000", "bucket", "us-east-1", static("KEY", "SECRET")
        )
        public = bucket.reached_at("https://minio.example")

        assert public.origin == "https://minio.example"
        assert public.presign_put("x", DAY).startswith("https://minio.example/bucket/x?")
        assert bucket.presign_put("x", DAY).startswith("http://minio:9000/bucket/x?")
        with pytest.raises(StoreRefused, match="endpoint"):
            bucket.reached_at("minio.example")

    @pytest.mark.parametrize(
        "endpoint",
        ["minio:9000", "ftp://minio", "http://", "http://minio/path", "http://key:secret@minio", "http://minio?x=1", "http://minio:x"],
    )  # fmt: skip
    def test_invalid_endpoint_is_rejected_without_showing_credentials(self, endpoint):
        with pytest.raises(StoreRefused, match="endpoint") as refused:
            S3Bucket.connect(endpoint, "bucket", "us-east-1", static("KEY", "SECRET"))
        assert "secret" not in str(refused.value)

    def test_bucket_region_and_certificate_are_validated(self):
        keys = static("KEY", "SECRET")
        with pytest.raises(StoreRefused, match="bucket 'No Bucket'"):
            S3Bucket.connect("http://minio", "No Bucket", "us-east-1", keys)
        with pytest.raises(StoreRefused, match="region 'us east'"):
            S3Bucket.connect("http://minio", "bucket", "us east", keys)
        with pytest.raises(StoreRefused, match="not PEM"):
            S3Bucket.connect("https://minio", "bucket", "us-east-1", keys, "no certificate")

    @pytest.mark.parametrize("key", ["a/../b", "./a", "..", " "])
    def test_ambiguous_key_is_rejected(self, key):
        bucket = S3Bucket.connect("http://minio", "bucket", "us-east-1", static("KEY", "SECRET"))
        with pytest.raises(StoreRefused, match=repr(key)) as raised:
            bucket.presign_get(key, None, DAY)
        assert raised.value.code == "InvalidKey"

    def test_url_lifetime_is_clamped_to_s3_limits(self):
        bucket = S3Bucket.connect("http://minio", "bucket", "us-east-1", static("KEY", "SECRET"))
        for lifetime, seconds in [(timedelta(0), "1"), (timedelta(days=30), "604800")]:
            [signed] = parse_qs(urlsplit(bucket.presign_put("x", lifetime)).query)["X-Amz-Expires"]
            assert signed == seconds


def test_tls_context_is_shared_and_not_loaded_for_http(monkeypatch):
    """Each context takes a megabyte and 30 ms, and an operator has many buckets."""
    loaded = []

    def load():
        loaded.append(1)
        return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    monkeypatch.setattr(ssl, "create_default_context", load)
    tls.context_from_pem.cache_clear()
    for endpoint, times in (
        ("http://store.test", 0),
        ("https://store.test", 1),
        ("https://other.test", 1),
    ):
        S3Bucket.connect(endpoint, "bucket", "us-east-1", static("a", "s"))
        assert len(loaded) == times
    tls.context_from_pem.cache_clear()


def test_documents_are_stored_with_no_cache():
    with scripted(*[(200, b"")] * 3) as bucket:
        bucket.put("k", b"1")
        bucket.put_new("k", b"2")
        bucket.put_over("k", b"3", "e")
    assert [headers["Cache-Control"] for _, _, headers, _ in bucket.requests] == ["no-cache"] * 3


class TestStat:
    """A failed HEAD has no error code, so a GET follows it."""

    MISSING = (404, b"", {"x-amz-request-id": "0123456789ABCDEF"})
    THERE = (206, b"x")

    def test_object_created_between_head_and_get_is_found(self):
        headers = {"ETag": '"abc"', "Last-Modified": "Mon, 21 Dec 2026 14:00:00 GMT"}
        with scripted(self.MISSING, self.THERE, (200, b"body", headers)) as bucket:
            found = bucket.stat("k")
        assert (found.size, found.etag) == (4, "abc")

    def test_missing_object_needs_no_get_after_a_successful_head(self):
        with scripted((200, b"body", OBJECT), self.MISSING) as bucket:
            assert bucket.stat("there").size == 4
            assert bucket.stat("missing") is None

    def test_denial_after_a_successful_head_is_still_explained(self):
        with scripted((200, b"body", OBJECT), (403, b""), (403, error("ExpiredToken"))) as bucket:
            bucket.stat("there")
            with pytest.raises(StoreRefused) as refused:
                bucket.stat("k")
        assert refused.value.code == "ExpiredToken"

    def test_persistent_disagreement_is_reported(self):
        with (
            scripted(*[self.MISSING, self.THERE] * 3) as bucket,
            pytest.raises(StoreUnreachable, match=r"GET.*HEAD"),
        ):
            bucket.stat("k")


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ((503, error("SlowDownWrite")), True),
        ((503, error("SlowDown")), False),
        ((504, b""), False),
        ((429, b""), False),
        (HANG_UP, False),
        ((400, error("InvalidPart")), False),
    ],
)
def test_only_a_lost_write_quorum_shows_that_an_upload_is_stuck(response, expected):
    begun = b"<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>"
    responses = [response, (200, begun), (200, b""), (204, b""), response]
    with scripted(*responses if expected else [response], headers=OBJECT) as bucket:
        assert is_stuck(bucket, "k", "old") is expected
        assert len(bucket.requests) == (5 if expected else 1)


def test_upload_is_not_tested_on_another_store():
    with scripted((200, b""), headers={"Server": "AmazonS3"}) as bucket:
        bucket.put("k", b"")
        assert not is_stuck(bucket, "k", "old")
        assert len(bucket.requests) == 1
