"""A name that passes the operator's check cannot lead a later connection to a forbidden address."""

import asyncio

import pytest
from support.forward_proxy import HOST
from support.rebinding import Resolver, isolated_network
from support.round_kit import manifest

from gradsharding._shared.store.credentials import static
from gradsharding.api.spec import parse_round
from gradsharding.kube.runtime.driver_factory import DriverFactory
from gradsharding.kube.runtime.endpoints import EndpointRefused, checked_addresses
from gradsharding.kube.runtime.secrets import RotatingKeys
from gradsharding.kube.runtime.settings import PodSettings, Settings
from gradsharding.kube.wiring import OperatorWiring, choose_bucket

OPERATIONS = {
    "list": lambda bucket: bucket.list("updates/"),
    "stat": lambda bucket: bucket.stat("key"),
    "put": lambda bucket: bucket.put_new("key", b"body"),
    "delete": lambda bucket: bucket.delete(["key"]),
}


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize(
    ("scheme", "style", "host"),
    [("https", "Path", HOST), ("http", "VirtualHost", f"models.{HOST}")],
)
def test_rebound_name_is_never_contacted(scheme, style, host, operation):
    settings, resolver = Settings(PodSettings("image"), ("*",), True), Resolver([])
    factory = DriverFactory(
        settings,
        secrets=None,
        api_servers=set(),
        bucket=choose_bucket(settings, OperatorWiring()),
        platform=None,
        resolve=resolver,
        check_store=None,
        ambient=lambda: static("KEY", "SECRET"),
        clock=lambda: 0.0,
    )
    with isolated_network() as network:
        server, document = network.serve("127.0.0.1", scheme == "https"), manifest()
        endpoint = f"{scheme}://{HOST}:{network.port}"
        document["spec"]["store"] = {"endpoint": endpoint, "addressingStyle": style}
        spec = parse_round(document)
        asyncio.run(factory.check(spec, "models"))
        bucket = factory.open_bucket(spec, "models", RotatingKeys(), "")
        resolver.answers = [["127.0.0.1"]]
        with pytest.raises(EndpointRefused, match=rf" {host} resolves to 127\.0\.0\.1"):
            OPERATIONS[operation](bucket)
    assert (server.connections, network.lookups) == (0, [])


def test_checked_addresses_keep_resolver_order():
    addresses = ["2001:db8::1", "192.0.2.9", "192.0.2.1"]
    resolver = Resolver(addresses)
    assert checked_addresses("endpoint", set(), resolver, HOST, 9000) == addresses
    assert resolver.queries == [HOST]


def test_api_server_matches_any_spelling():
    with pytest.raises(EndpointRefused, match="API server"):
        checked_addresses(
            "endpoint", {("2001:DB8:0::1", 443)}, lambda _: ["2001:db8::1"], HOST, 443
        )
