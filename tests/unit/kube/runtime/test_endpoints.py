import re
import socket

import pytest

from gradsharding.kube.runtime.endpoints import EndpointRefused, check_endpoint
from gradsharding.kube.runtime.settings import DEFAULT_ENDPOINTS
from gradsharding_reducer.network.addresses import resolve_host

API = {("10.96.0.1", 443), ("192.0.2.1", 6443), ("fd00::1", 6443)}


def check(endpoint, *addresses, allowed=DEFAULT_ENDPOINTS, region="us-east-1"):
    check_endpoint("endpoint", endpoint, region, allowed, API, lambda host: addresses)


@pytest.mark.parametrize(
    ("endpoint", "allowed"),
    [
        ("http://minio.storage.svc:9000", DEFAULT_ENDPOINTS),
        ("http://minio.storage.svc.cluster.local:9000", DEFAULT_ENDPOINTS),
        ("https://MINIO.storage.SVC", DEFAULT_ENDPOINTS),
        (None, DEFAULT_ENDPOINTS),
        ("https://s3.eu-central-1.amazonaws.com", DEFAULT_ENDPOINTS),
        ("http://store.example:9000", ["store.example"]),
        ("http://store.example:9000", ["store.example:9000"]),
        ("http://192.0.2.1:9000", ["192.0.2.1:9000"]),
    ],
)
def test_allowed(endpoint, allowed):
    check(endpoint, "192.0.2.1", allowed=allowed)


@pytest.mark.parametrize(
    ("endpoint", "allowed"),
    [
        ("http://store.example:9000", DEFAULT_ENDPOINTS),
        ("http://minio.svc.example", DEFAULT_ENDPOINTS),
        ("http://minio.storage.svc@store.example:9000", DEFAULT_ENDPOINTS),
        ("http://store.example:9001", ["store.example:9000"]),
        ("http://192.0.2.7:9000", DEFAULT_ENDPOINTS),
        (None, ["*.svc"]),
    ],
)
def test_rejects_endpoint_outside_allowlist(endpoint, allowed):
    with pytest.raises(EndpointRefused, match="GRADSHARDING_ALLOWED_ENDPOINTS"):
        check(endpoint, "192.0.2.7", allowed=allowed)


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1", "127.8.8.8", "169.254.169.254", "0.0.0.0", "224.0.0.1", "::1", "fe80::1", "::", "ff02::1",
     "::ffff:127.0.0.1", "::ffff:169.254.169.254"],
)  # fmt: skip
def test_rejects_special_addresses(address):
    with pytest.raises(EndpointRefused, match=re.escape(f" {address.removeprefix('::ffff:')}:")):
        check("http://store.svc", "192.0.2.9", address, allowed=["*"])


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        ("https://kubernetes.default.svc", "10.96.0.1"),
        ("http://other.svc:443", "10.96.0.1"),
        ("https://other.svc:6443", "192.0.2.1"),
        ("https://other.svc:6443", "fd00::1"),
        ("https://other.svc:6443", "::ffff:192.0.2.1"),
    ],
)
def test_rejects_api_server(endpoint, address):
    with pytest.raises(EndpointRefused, match="API server"):
        check(endpoint, address, allowed=["*"])


def test_allows_other_port_of_api_server_host():
    check("http://store.svc:9000", "10.96.0.1")


@pytest.mark.parametrize("host", ["localhost", "127.1", "0x7f000001", "2130706433"])
def test_rejects_all_loopback_spellings(host):
    try:
        addresses = resolve_host(host)
    except socket.gaierror:
        addresses = []
    if addresses:
        with pytest.raises(EndpointRefused):
            check_endpoint(
                "endpoint", f"http://{host}:9000", "us-east-1", ["*"], set(), resolve_host
            )


def test_unknown_host_has_no_addresses(monkeypatch):
    def unknown(*_, **__):
        raise socket.gaierror("no such name")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert resolve_host("nowhere.svc") == []


def rejection(endpoint, **options):
    with pytest.raises(EndpointRefused) as caught:
        check(endpoint, **options)
    return str(caught.value)


@pytest.mark.parametrize(
    ("endpoint", "allowed", "suggested"),
    [
        ("http://minio.storage:9000", DEFAULT_ENDPOINTS, "http://minio.storage.svc:9000"),
        ("https://minio.storage", DEFAULT_ENDPOINTS, "https://minio.storage.svc"),
        ("http://minio.storage.cluster.local", DEFAULT_ENDPOINTS, "http://minio.storage.svc"),
        ("http://minio.storage.svc.corp.test", DEFAULT_ENDPOINTS, "http://minio.storage.svc"),
        ("http://minio:9000", DEFAULT_ENDPOINTS, "http://minio.NAMESPACE.svc:9000"),
        ("http://192.0.2.7:9000", DEFAULT_ENDPOINTS, "http://SERVICE.NAMESPACE.svc:9000"),
        ("http://minio:9000", ["minio.storage.svc:9000"], "http://minio.storage.svc:9000"),
        ("http://minio.storage", ["minio.storage.svc:9000"], "http://minio.storage.svc:9000"),
        ("http://minio.s.svc", ["*.svc.cluster.local"], "http://minio.s.svc.cluster.local"),
        ("http://store.example:9001", ["store.example:9000"], "http://store.example:9000"),
    ],
)
def test_suggests_allowed_endpoint(endpoint, allowed, suggested):
    assert re.findall(r"https?://[^ ;]+", rejection(endpoint, allowed=allowed)) == [suggested]
    check(suggested, allowed=allowed)


@pytest.mark.parametrize(
    ("endpoint", "allowed"),
    [
        ("http://minio.storage:9000", ["other.storage.svc"]),
        ("http://minio:9000", ["s3.*.amazonaws.com"]),
        ("https://minio.example.com", DEFAULT_ENDPOINTS),
    ],
)
def test_suggests_nothing_that_is_not_allowed(endpoint, allowed):
    assert "://" not in rejection(endpoint, allowed=allowed)


@pytest.mark.parametrize("allowed", [DEFAULT_ENDPOINTS, ["*"]])
@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "0.0.0.0", "[::1]", "[fe80::1]"])
def test_restricted_host_suggests_service(host, allowed):
    message = rejection(f"http://{host}:9000", allowed=allowed)
    assert ".svc" in message
    assert "ALLOWED_ENDPOINTS" not in message


def test_allowed_localhost_subdomain_is_judged_by_its_address():
    check("http://minio.localhost:9000", "10.96.3.4", allowed=["minio.localhost"])
    with pytest.raises(EndpointRefused, match=r"resolves to 127\.0\.0\.1"):
        check("http://minio.localhost:9000", "127.0.0.1", allowed=["minio.localhost"])


@pytest.mark.parametrize("host", ["s3.amazonaws.com", "models.s3.eu-west-1.amazonaws.com"])
def test_aws_host_suggests_region(host):
    assert "spec.store.region" in rejection(f"https://{host}")


def test_public_endpoint_gets_no_service_suggestion():
    with pytest.raises(EndpointRefused) as caught:
        check_endpoint("publicEndpoint", "http://a.b", "r", ["*.svc"], API, lambda host: [])
    assert "a.b.svc" not in str(caught.value)


def test_virtual_host_on_aws_suggests_no_style():
    endpoint = "https://s3.eu-west-1.amazonaws.com"
    with pytest.raises(EndpointRefused, match=r"remove spec\.store\.addressingStyle") as caught:
        check_endpoint("endpoint", endpoint, "r", DEFAULT_ENDPOINTS, API, lambda _: [], "models")
    assert "Path" not in str(caught.value)


def test_virtual_host_suggests_path_style():
    with pytest.raises(EndpointRefused, match=r"models\.a\.test.*addressingStyle to Path"):
        check_endpoint("endpoint", "http://a.test", "r", ["a.test"], API, lambda _: [], "models")
