"""Credentials, region, addressing and retries of a client's ``Store``."""

import re
import socket
import threading
import time
from urllib.parse import parse_qs, urlsplit

import pytest
from support.scripted_server import Reply, refusal, serving

from gradsharding._shared.store.credentials import resolve_region, static
from gradsharding._shared.store.endpoint import STYLES, aws_endpoint, bucket_origin
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._site.transport.connection.parallel import is_cancelled, run_all
from gradsharding._site.transport.sources.content import Body, MemoryContent
from gradsharding.api.spec import ADDRESSING_STYLES
from gradsharding.client import RetryPolicy, Store
from gradsharding.errors import StoreRefused, StoreUnreachable

SOON = RetryPolicy(tries=2, pause=0.01)


def quick(endpoint):
    return Store(
        endpoint, "bucket", "KEY", "SECRET", retry_policy=RetryPolicy(tries=3, pause=0.001)
    )


@pytest.fixture
def environment(monkeypatch, tmp_path):
    """Clear the AWS settings, and use ``config`` and ``credentials`` in ``tmp_path``."""
    for name in ("REGION", "DEFAULT_REGION", "PROFILE", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
        monkeypatch.delenv(f"AWS_{name}", raising=False)
    for name in ("SESSION_TOKEN", "CA_BUNDLE"):
        monkeypatch.delenv(f"AWS_{name}", raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    return monkeypatch


def write_files(folder):
    (folder / "config").write_text(
        "[default]\nregion = eu-west-1\n[profile lab]\nregion = eu-north-1\n"
    )
    (folder / "credentials").write_text(
        "[default]\naws_access_key_id = D\naws_secret_access_key = d%\n"
        "[lab]\naws_access_key_id = L\naws_secret_access_key = l\naws_session_token = t\n"
        "[old]\naws_access_key_id = O\naws_secret_access_key = o\nregion = ap-east-1\n"
    )


def test_region_precedence_matches_aws_tools(environment, tmp_path):
    assert resolve_region() == "us-east-1"
    write_files(tmp_path)
    assert resolve_region() == "eu-west-1"
    assert resolve_region("lab") == "eu-north-1"
    assert resolve_region("old") == "ap-east-1"
    environment.setenv("AWS_PROFILE", "lab")
    assert resolve_region() == "eu-north-1"
    environment.setenv("AWS_DEFAULT_REGION", "ca-west-1")
    assert resolve_region() == "ca-west-1"
    environment.setenv("AWS_REGION", "sa-east-1")
    assert resolve_region() == "sa-east-1"
    assert resolve_region("old") == "ap-east-1"


def test_profile_credentials_and_region_sign_the_url(environment, tmp_path):
    write_files(tmp_path)
    store = Store.from_environment("https://minio.example", "b", profile="lab")
    query = parse_qs(urlsplit(store.presigned("GET", "k")).query)
    assert query["X-Amz-Security-Token"] == ["t"]
    assert query["X-Amz-Credential"][0].startswith("L/")
    assert "/eu-north-1/s3/" in query["X-Amz-Credential"][0]
    assert "X-Amz-Security-Token" not in Store.from_environment("http://h", "b").presigned(
        "GET", "k"
    )


def test_invalid_config_file_is_named_without_its_content(environment, tmp_path):
    (tmp_path / "config").write_text("region = never-shown\n")
    with pytest.raises(StoreRefused, match=re.escape(f"{tmp_path / 'config'} ")) as raised:
        resolve_region()
    assert "never-shown" not in str(raised.value)


def test_addressing_styles():
    keys = ("b", "KEY", "SECRET")
    for style, start, bucket in (
        ("Path", "https://minio.example:9000/b/a%20b?", "https://minio.example:9000/b?"),
        ("VirtualHost", "https://b.minio.example:9000/a%20b?", "https://b.minio.example:9000/?"),
    ):
        store = Store("https://minio.example:9000", *keys, addressing_style=style)
        assert store.presigned("GET", "a b").startswith(start)
        assert store.presigned("GET", "").startswith(bucket)
        found = store.other("c").presigned("GET", "x")
        assert urlsplit(found).netloc == start.split("/")[2].replace("b.", "c.")
    with pytest.raises(StoreRefused, match=r"VirtualHost.*'virtual'"):
        Store("https://minio.example", *keys, addressing_style="virtual")
    assert STYLES == ADDRESSING_STYLES
    assert (
        bucket_origin(aws_endpoint("cn-north-1"), "b") == "https://b.s3.cn-north-1.amazonaws.com.cn"
    )


@pytest.mark.parametrize(
    "endpoint",
    ["http://127.0.0.1:PORT", "http://h:90000", "http://[::1:9000", "h:9000", "http://h/a"],
)
def test_store_rejects_invalid_endpoint(endpoint):
    with pytest.raises(StoreRefused) as raised:
        Store(endpoint, "bucket", "KEY", "SECRET")
    assert raised.value.code == "InvalidEndpoint"


def test_request_body_is_sent_in_small_blocks():
    """The send timeout applies to each block, so large blocks would fail on a slow connection."""
    content = MemoryContent([memoryview(bytes(1 << 20))])
    sizes = [len(block) for block in Body(content, 0, content.size)]
    assert max(sizes) <= 64 << 10
    assert sum(sizes) == content.size


@pytest.mark.soak
def test_slow_steady_connection_does_not_time_out():
    """Socket buffers absorb a few hundred kilobytes; the rest takes longer than the timeout."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = []

        def take():
            connection, _ = server.accept()
            with connection:
                begun = time.monotonic()
                while sum(taken) < 8 << 20 and (some := connection.recv(64 << 10)):
                    taken.append(len(some))
                    # Pace by the clock, so that delays on a busy machine do not accumulate.
                    time.sleep(max(0, begun + sum(taken) / 1.1e6 - time.monotonic()))
                connection.sendall(b"HTTP/1.1 200 OK\r\nETag: e\r\nContent-Length: 0\r\n\r\n")

        thread = threading.Thread(target=take, daemon=True)
        thread.start()
        impatient = RetryPolicy(connect=3.0, tries=1)
        port = server.getsockname()[1]
        store = Store(f"http://127.0.0.1:{port}", "b", "KEY", "SECRET", retry_policy=impatient)
        with MemoryContent([memoryview(bytes(8 << 20))]) as content:
            body = Body(content, 0, content.size)
            size = {"Content-Length": str(content.size)}
            assert store.ask("write", "PUT", "k", headers=size, body=body).etag == "e"
        thread.join()


def test_store_follows_bucket_region():
    def respond(request):
        if "%2Feu-west-1%2F" in request.path:
            return Reply(200, b"body")
        return refusal("AuthorizationHeaderMalformed", 400, x_amz_bucket_region="eu-west-1")

    with serving(respond) as (endpoint, requests):
        store = Store(endpoint, "b", "KEY", "SECRET", retry_policy=SOON)
        assert store.ask("read", "GET", "k").body == b"body"
        assert store.ask("read", "GET", "k").body == b"body"
        assert store.other("c").ask("read", "GET", "k").body == b"body"
    methods = [request.method for request in requests]  # a slow machine adds a probe, with HEAD
    assert methods.count("GET") == 4  # the first was for the wrong region


@pytest.mark.parametrize("named", [{"x_amz_bucket_region": "eu-west-1"}, {}])
def test_head_follows_bucket_region(named):
    """A response to HEAD may not name the region."""

    def respond(request):
        if "%2Feu-west-1%2F" in request.path:
            return Reply(200, b"body", {"ETag": '"abc"'})
        headers = named if request.method == "HEAD" else {"x_amz_bucket_region": "eu-west-1"}
        return refusal("AuthorizationHeaderMalformed", 400, **headers)

    with serving(respond) as (endpoint, _):
        found = Store(endpoint, "b", "KEY", "SECRET", retry_policy=SOON).head("k")
    assert found is not None
    assert found.etag == "abc"


@pytest.mark.parametrize("attempts", [2, 99])
def test_head_finds_object_created_between_head_and_get(attempts):
    """The two alternate, up to a limit."""
    heads = iter(range(1, 99))

    def respond(request):
        if request.method == "HEAD" and next(heads) < attempts:
            return Reply(404, b"")
        return Reply(200, b"body", {"ETag": '"abc"'})

    with serving(respond) as (endpoint, _):
        store = Store(endpoint, "b", "KEY", "SECRET", retry_policy=SOON)
        if attempts == 2:
            assert store.head("k").etag == "abc"
        else:
            with pytest.raises(StoreUnreachable, match=r"GET.*HEAD"):
                store.head("k")


def test_region_is_corrected_only_once():
    names = iter(["eu-west-1", "eu-west-2", "eu-west-3"])

    def respond(_request):
        return refusal("PermanentRedirect", 301, x_amz_bucket_region=next(names))

    with serving(respond) as (endpoint, requests):
        store = Store(endpoint, "b", "KEY", "SECRET", retry_policy=SOON)
        with pytest.raises(StoreRefused, match="eu-west-2") as raised:
            store.ask("read", "GET", "k")
    assert raised.value.code == "PermanentRedirect"
    assert len(requests) == 2


def test_invalid_region_header_is_ignored():
    with serving(lambda _: refusal("AccessDenied", x_amz_bucket_region="a/b")) as (
        endpoint,
        requested,
    ):
        store = Store(endpoint, "b", "KEY", "SECRET", retry_policy=SOON)
        with pytest.raises(StoreRefused, match="AccessDenied"):
            store.ask("read", "GET", "k")
    assert len(requested) == 1


def test_truncated_body_is_requested_again():
    """A proxy that restarts closes connections in the middle of a response."""
    cut = {"Content-Length": "1000", "Connection": "close"}
    replies = [Reply(200, b"x" * 300, cut)] * 2 + [Reply(200, b"x" * 1000)]
    with serving(lambda _request: replies.pop(0)) as (endpoint, requests):
        response = quick(endpoint).ask("read 'a'", "GET", "a")
    assert (len(response.body), len(requests)) == (1000, 3)


def test_failed_transfer_stops_retries():
    requested = threading.Event()

    def busy(_request):
        requested.set()
        return Reply(503)

    with serving(busy) as (endpoint, requests):
        patient = RetryPolicy(tries=1000, pause=0.01)
        store = Store(endpoint, "bucket", "KEY", "SECRET", retry_policy=patient)

        def work(number):
            if number:
                store.ask("read 'a'", "GET", "a")
            requested.wait(30)
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            run_all(work, range(2), 2)
    assert len(requests) < 100


def test_workers_see_cancellation():
    begun, seen = threading.Barrier(2), []

    def work(number):
        begun.wait()
        if not number:
            raise ZeroDivisionError
        deadline = time.monotonic() + 30
        while not is_cancelled() and time.monotonic() < deadline:
            time.sleep(0.001)
        seen.append(is_cancelled())

    with pytest.raises(ZeroDivisionError):
        run_all(work, range(2), 2)
    assert seen == [True]
    assert not is_cancelled()


def test_logs_contain_no_signatures(caplog):
    caplog.set_level("DEBUG")
    with serving(lambda _request: Reply(200)) as (endpoint, _):
        quick(endpoint).ask("read 'a'", "GET", "a")
        S3Bucket.connect(endpoint, "bucket", "us-east-1", static("KEY", "SECRET", "TOKEN")).get("a")
    assert caplog.text.count("GET /bucket/a") == 2
    assert "X-Amz" not in caplog.text


def test_transfer_raises_its_first_failure():
    begun = threading.Barrier(2)

    def work(number):
        begun.wait()
        if number:
            raise ZeroDivisionError
        while not is_cancelled():
            time.sleep(0.001)
        raise StoreUnreachable("given up")

    with pytest.raises(ZeroDivisionError):
        run_all(work, range(2), 2)
