"""A direct request reaches the store with the path and query that were signed."""

import ssl

import pytest
from support.scripted_server import Reply, serving

from gradsharding._shared.store.wire.connections import Connections, origin_of


@pytest.mark.parametrize(
    ("written", "received"),
    [
        ("", "/"),
        ("?list-type=2", "/?list-type=2"),
        ("/bucket/a%20b%2B%25?prefix=a%2F&uploads=", "/bucket/a%20b%2B%25?prefix=a%2F&uploads="),
        ("/bucket//.hidden", "/bucket//.hidden"),
        ("/bucket/é b", "/bucket/%C3%A9%20b"),
        ("/bucket/key?part=1#fragment", "/bucket/key?part=1"),
        ("/bucket/é?prefix=a%2F", "/bucket/%C3%A9?prefix=a%2F"),
        ("/bucket/key?prefix=é %2f", "/bucket/key?prefix=%C3%A9%20%2F"),
        ("/bucket/key?prefix=100%", "/bucket/key?prefix=100%25"),
    ],
)
def test_store_receives_target(written, received):
    connections = Connections(ssl.create_default_context, proxies={})
    with serving(lambda _: Reply(200)) as (endpoint, requests), connections.pool(endpoint):
        connections.send("GET", endpoint + written, {}, None, 0, (30, 30))
    assert [request.path for request in requests] == [received]


@pytest.mark.parametrize("rest", ["", "/", "/bucket/a@b", "?prefix=a/b@c", "#a/b"])
def test_origin_ends_before_the_target(rest):
    assert origin_of(f"https://user@store.test:9000{rest}") == "https://store.test:9000"
