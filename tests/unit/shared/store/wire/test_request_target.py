"""A direct request reaches the store with the path and query that were signed."""

import ssl

import pytest
from support.scripted_server import Reply, serving

from gradsharding._shared.store.wire.connections import Connections


@pytest.mark.parametrize(
    ("written", "received"),
    [
        ("", "/"),
        ("?list-type=2", "/?list-type=2"),
        ("/bucket/a%20b%2B%25?prefix=a%2F&uploads=", "/bucket/a%20b%2B%25?prefix=a%2F&uploads="),
        ("/bucket//.hidden", "/bucket//.hidden"),
        ("/bucket/é b", "/bucket/%C3%A9%20b"),
        ("/bucket/key?part=1#fragment", "/bucket/key?part=1"),
    ],
)
def test_store_receives_target(written, received):
    connections = Connections(ssl.create_default_context, proxies={})
    with serving(lambda _: Reply(200)) as (endpoint, requests), connections.pool(endpoint):
        connections.send("GET", endpoint + written, {}, None, 0, (30, 30))
    assert [request.path for request in requests] == [received]
