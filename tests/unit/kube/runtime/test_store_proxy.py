"""The operator sends store requests through a proxy only on opt-in."""

from dataclasses import replace

import pytest
from support.forward_proxy import forward_proxy
from support.reducer.object_server import ObjectServer
from support.round_kit import spec

from gradsharding._shared.store.credentials import static
from gradsharding.kube.runtime.settings import read_settings
from gradsharding.kube.wiring import OperatorWiring, choose_bucket


@pytest.mark.parametrize(("value", "is_proxied"), [("", False), ("false", False), ("true", True)])
def test_store_proxy_is_opt_in(monkeypatch, value, is_proxied):
    settings = read_settings(
        {"GRADSHARDING_REDUCER_IMAGE": "reducer", "GRADSHARDING_STORE_PROXY": value}
    )
    with forward_proxy() as proxy, ObjectServer() as server:
        for name in ("http_proxy", "no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        server.put("models/key", b"body")
        round_ = spec()
        round_ = replace(round_, store=replace(round_.store, endpoint=proxy.route(server.origin)))
        bucket = choose_bucket(settings, OperatorWiring())(
            round_, "models", static("a", "b"), None, lambda *_: ["127.0.0.1"]
        )
        assert bucket.get("key") == b"body"
        assert len(proxy.requests) == is_proxied
