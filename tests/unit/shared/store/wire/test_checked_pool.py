"""With ``check_host``, a bucket connects only to the addresses that it returns."""

import pytest
from support.forward_proxy import CERTIFICATE, HOST, forward_proxy
from support.rebinding import Resolver, isolated_network
from support.scripted_server import Reply, serving

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding.errors import StoreError, StoreRefused, StoreUnreachable


class ForbiddenError(StoreError):
    pass


@pytest.fixture
def network():
    with isolated_network() as network:
        yield network
    assert network.lookups == []


def connect(endpoint, resolve, forbidden=None, proxies=None, **options):
    def check_host(host, port):
        assert endpoint.endswith(f":{port}")
        addresses = resolve(host)
        if forbidden in addresses:
            raise ForbiddenError(forbidden)
        return addresses

    return S3Bucket.connect(
        endpoint,
        "models",
        "us-east-1",
        static("KEY", "SECRET"),
        CERTIFICATE.read_text(),
        retry_policy=RetryPolicy(tries=2, pause=0.001),
        proxies=proxies or {},
        check_host=check_host,
        **options,
    )


@pytest.mark.parametrize("address", ["127.0.0.2", "::1"])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_connects_to_checked_address_by_name(network, scheme, address):
    server, resolver = network.serve(address, scheme == "https"), Resolver([address])
    assert connect(f"{scheme}://{HOST}:{network.port}", resolver).get("a") == address.encode()
    assert server.hosts == [f"{HOST}:{network.port}"]
    assert resolver.queries == [HOST]


def test_ipv6_literal_is_checked_without_brackets(network):
    server, resolver = network.serve("::1"), Resolver(["::1"])
    connect(f"http://[::1]:{network.port}", resolver).get("a")
    assert (resolver.queries, server.hosts) == (["::1"], [f"[::1]:{network.port}"])


def test_certificate_must_match_name(network):
    server = network.serve("127.0.0.1", tls=True)  # the certificate covers this address
    with pytest.raises(StoreRefused, match=r"other\.test") as caught:
        connect(f"https://other.test:{network.port}", Resolver(["127.0.0.1"])).get("a")
    assert (caught.value.code, server.hosts) == ("CertificateNotTrusted", [])


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_reconnect_is_checked(network, scheme):
    network.serve("127.0.0.1", scheme == "https")
    forbidden = network.serve("127.0.0.2", scheme == "https")
    resolver = Resolver(["127.0.0.1"], ["127.0.0.2"], ["127.0.0.1"])
    bucket = connect(f"{scheme}://{HOST}:{network.port}", resolver, forbidden="127.0.0.2")
    assert bucket.get("a") == b"127.0.0.1"
    with pytest.raises(ForbiddenError):
        bucket.get("a")
    assert bucket.get("a") == b"127.0.0.1"
    assert forbidden.connections == 0


def test_retry_follows_changed_address(network):
    network.serve("127.0.0.1")
    network.dead("127.0.0.2")
    network.serve("127.0.0.3")
    resolver = Resolver(["127.0.0.1"], ["127.0.0.2"], ["127.0.0.3"])
    bucket = connect(f"http://{HOST}:{network.port}", resolver)
    assert [bucket.get("a"), bucket.get("a")] == [b"127.0.0.1", b"127.0.0.3"]


def test_skips_dead_first_address(network):
    network.dead("127.0.0.2")
    network.serve("127.0.0.1")
    resolver = Resolver(["127.0.0.2", "127.0.0.1"])
    assert connect(f"http://{HOST}:{network.port}", resolver).get("a") == b"127.0.0.1"
    assert resolver.queries == [HOST]


def test_virtual_host_is_checked(network):
    server, resolver = network.serve("127.0.0.1"), Resolver(["127.0.0.1"])
    connect(f"http://{HOST}:{network.port}", resolver, addressing_style="VirtualHost").get("a")
    assert resolver.queries == [f"models.{HOST}"]
    assert server.hosts == [f"models.{HOST}:{network.port}"]


@pytest.mark.parametrize(
    ("addresses", "cause"), [([], r"SERVICE\.NAMESPACE\.svc"), (["127.0.0.2"], "no connection")]
)
def test_reports_unreachable_host(network, addresses, cause):
    network.dead("127.0.0.2")
    with pytest.raises(StoreUnreachable, match=cause):
        connect(f"http://{HOST}:{network.port}", Resolver(addresses)).get("a")


def test_no_proxy_host_is_checked(network):
    network.serve("127.0.0.1")
    proxies = {"HTTP_PROXY": "http://proxy.test:3128", "NO_PROXY": HOST}
    bucket = connect(f"http://{HOST}:{network.port}", Resolver(["127.0.0.1"]), proxies=proxies)
    assert bucket.get("a") == b"127.0.0.1"


@pytest.mark.parametrize("tls", [False, True])
def test_proxy_resolves_names_itself(tls):
    with forward_proxy() as proxy, serving(lambda _: Reply(200, b"body")) as (origin, _):
        bucket = connect(proxy.route(origin, tls), Resolver([]), proxies=proxy.environment)
        assert bucket.get("a") == b"body"
        assert HOST in proxy.requests[0][1]
