"""Clients and the coordinator reach a store through a real forward proxy."""

import numpy as np
import pytest
from support.forward_proxy import CERTIFICATE, HOST, forward_proxy
from support.ports import reserve_ports
from support.scripted_server import Reply, refusal, serving

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.client import RetryPolicy, Store, download, load, upload
from gradsharding.errors import StoreError, StoreRefused, StoreUnreachable

FAST = RetryPolicy(tries=2, pause=0.001)
PASSWORD = "s3cret-word"

both_schemes = pytest.mark.parametrize("tls", [False, True], ids=["http", "https"])


@pytest.fixture(scope="module")
def running_proxy():
    with forward_proxy(credentials=("alice", PASSWORD)) as proxy:
        yield proxy


@pytest.fixture
def proxy(running_proxy, monkeypatch):
    for name in ("http_proxy", "https_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    use_proxy(monkeypatch, running_proxy.url)
    running_proxy.requests.clear()
    return running_proxy


def use_proxy(monkeypatch, url):
    for name in ("HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, url)


def read_as_client(endpoint):
    store = Store(endpoint, "bucket", "KEY", "SECRET", ca_file=str(CERTIFICATE), retry_policy=FAST)
    return store.ask("read 'a'", "GET", "a").body


def read_as_coordinator(endpoint):
    credentials, ca_pem = static("KEY", "SECRET"), CERTIFICATE.read_text()
    return S3Bucket.connect(
        endpoint, "bucket", "us-east-1", credentials, ca_pem, retry_policy=FAST
    ).get("a")


both_callers = pytest.mark.parametrize("read", [read_as_client, read_as_coordinator])


def assert_names_proxy(error: StoreError, origin, tls):
    message = str(error)
    for expected in (origin, "HTTPS_PROXY" if tls else "HTTP_PROXY", "NO_PROXY", HOST):
        assert expected in message
    assert PASSWORD not in message
    assert "X-Amz" not in message


@both_schemes
def test_multipart_transfer_through_proxy(proxy, seaweedfs, tls, tmp_path):
    bucket = seaweedfs.create_bucket(f"proxied-{int(tls)}").name
    endpoint = proxy.route(seaweedfs.endpoint, tls=tls)
    store = Store(
        endpoint, bucket, seaweedfs.access_key, seaweedfs.secret_key, ca_file=str(CERTIFICATE)
    )
    tensors = {"w": np.arange(3 << 19, dtype=np.float32)}

    sent = upload(tensors, store, "a.safetensors", num_examples=3, part_bytes=5 << 20)
    download(store, "a.safetensors", tmp_path / "a.safetensors")

    assert sent.etag.endswith("-2")
    assert np.array_equal(load(tmp_path / "a.safetensors")["w"], tensors["w"])
    assert {method for method, _ in proxy.requests} >= ({"CONNECT"} if tls else {"PUT", "GET"})


@both_schemes
@both_callers
def test_proxy_credentials_do_not_reach_the_store(proxy, read, tls):
    with serving(lambda _: Reply(200, b"body")) as (endpoint, requests):
        assert read(proxy.route(endpoint, tls=tls)) == b"body"
    assert len(proxy.requests) == 1
    assert "proxy-authorization" not in {name.lower() for name in requests[0].headers}


@both_schemes
@pytest.mark.parametrize("user_info", ["", f"alice:not-{PASSWORD}@"])
def test_rejected_proxy_credentials_are_reported(proxy, monkeypatch, user_info, tls):
    use_proxy(monkeypatch, proxy.origin.replace("//", f"//{user_info}"))
    with (
        serving(lambda _: Reply(200)) as (endpoint, requests),
        pytest.raises(StoreRefused, match="password") as raised,
    ):
        read_as_client(proxy.route(endpoint, tls=tls))
    assert (raised.value.code, requests) == ("ProxyRejected", [])
    assert_names_proxy(raised.value, proxy.origin, tls)


@both_schemes
@both_callers
def test_unreachable_proxy_is_named(proxy, monkeypatch, read, tls):
    (port,) = reserve_ports(1)
    use_proxy(monkeypatch, f"http://alice:{PASSWORD}@127.0.0.1:{port}")
    with pytest.raises(StoreUnreachable) as raised:
        read(f"{'https' if tls else 'http'}://{HOST}:9")
    assert_names_proxy(raised.value, f"http://127.0.0.1:{port}", tls)


@both_schemes
@both_callers
@pytest.mark.parametrize("reply", [refusal("AccessDenied"), Reply(502)], ids=["403", "502"])
def test_store_error_names_the_proxy(proxy, reply, read, tls):
    with serving(lambda _: reply) as (endpoint, _), pytest.raises(StoreError) as raised:
        read(proxy.route(endpoint, tls=tls))
    assert_names_proxy(raised.value, proxy.origin, tls)


@both_callers
def test_loopback_is_never_proxied(proxy, read):
    with serving(lambda _: Reply(200, b"body")) as (endpoint, _):
        assert read(endpoint) == b"body"
    assert proxy.requests == []


def test_invalid_proxy_url_names_the_variable(proxy, monkeypatch):
    use_proxy(monkeypatch, f"socks5://alice:{PASSWORD}@127.0.0.1:9")
    with pytest.raises(StoreRefused, match="HTTPS_PROXY") as raised:
        read_as_client(f"https://{HOST}")
    assert raised.value.code == "InvalidProxy"
    assert PASSWORD not in str(raised.value)
