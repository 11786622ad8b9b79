"""Kubernetes API requests and the classification of their errors."""

import asyncio

import aiohttp
import kopf
import pytest
from aiohttp import web
from kubernetes.aio import config
from kubernetes.aio.client import ApiException

from gradsharding.kube.runtime.api import KubeApi, connect
from gradsharding.kube.runtime.availability import Kind, classify_api_error


@pytest.mark.parametrize(
    ("error", "kind", "words"),
    [
        (ApiException(status=404), Kind.MISSING_CRD, "crds.enabled"),
        (ApiException(status=403), Kind.FORBIDDEN, "namespace team"),
        (ApiException(status=401), Kind.UNAUTHORIZED, "token"),
        (ApiException(status=429), Kind.UNAVAILABLE, "429"),
        (ApiException(status=500), Kind.UNAVAILABLE, "500"),
        (ApiException(status=503), Kind.UNAVAILABLE, "503"),
        (kopf._cogs.clients.errors.APIServerError(status=502, headers={}), Kind.UNAVAILABLE, "502"),
        (ConnectionRefusedError(), Kind.UNAVAILABLE, "ConnectionRefusedError"),
        (TimeoutError(), Kind.UNAVAILABLE, "TimeoutError"),
        (aiohttp.ServerDisconnectedError(), Kind.UNAVAILABLE, "ServerDisconnectedError"),
    ],
)
def test_api_errors_are_classified(error, kind, words):
    problem = classify_api_error(error, "namespace team")
    assert problem.kind is kind
    assert words in problem.message
    assert "\n" not in problem.message


@pytest.mark.parametrize(
    "error", [KeyError("bug"), ValueError("bug"), ApiException(status=400), RuntimeError()]
)
def test_other_errors_are_not_classified(error):
    assert classify_api_error(error, "the cluster") is None


class Namespaces:
    """A fake CustomObjectsApi that forbids listing the given namespaces."""

    def __init__(self, *refused):
        self.refused = refused

    async def get_api_resources(self, *_, **__):
        pass

    async def list_namespaced_custom_object(self, _group, _version, namespace, _plural, **_options):
        if namespace in self.refused:
            raise ApiException(status=403)


def test_forbidden_namespace_does_not_block_others(caplog):
    api = KubeApi(None)
    api._custom = Namespaces("gone")
    for _ in range(2):
        asyncio.run(api.check_kinds(("gone", "team")))
    (record,) = caplog.records
    assert "namespace gone" in record.getMessage()
    api._custom = Namespaces("gone", "team")
    with pytest.raises(ApiException):
        asyncio.run(api.check_kinds(("gone", "team")))


def test_service_address_is_known_without_the_role_in_default(monkeypatch):
    class Forbidden:
        async def read_namespaced_endpoints(self, *_, **__):
            raise ApiException(status=403)

    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "443")
    api = KubeApi(None)
    api._core = Forbidden()
    assert asyncio.run(api.api_servers()) == {("192.0.2.1", 443)}


def test_rounds_are_paginated():
    class Pages:
        async def list_cluster_custom_object(self, *_, limit, _continue="0", **__):
            first = int(_continue)
            following = str(first + limit) if first + limit < 600 else ""
            found = range(first, min(600, first + limit))
            return {"items": list(found), "metadata": {"continue": following}}

    async def run():
        return [one async for one in api.rounds(None)]

    api = KubeApi(None)
    api._custom = Pages()
    assert asyncio.run(run()) == list(range(600))


def test_in_cluster_client_ignores_proxy(monkeypatch):
    """The in-cluster configuration is stubbed, because its certificates exist only in a pod."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.setattr(config, "load_incluster_config", lambda _configuration: None)

    async def run():
        async def respond(_request):
            return web.Response(text="{}")

        server = web.ServerRunner(web.Server(respond))
        await server.setup()
        await web.TCPSite(server, "127.0.0.1", 0).start()
        client = await connect()
        try:
            url = f"http://127.0.0.1:{server.addresses[0][1]}/"
            return (await client.rest_client.request("GET", url)).status
        finally:
            await client.close()
            await server.cleanup()

    assert asyncio.run(run()) == 200
