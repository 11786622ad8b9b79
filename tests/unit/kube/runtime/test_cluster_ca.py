"""Both API clients accept a cluster's CA that lacks ``keyUsage``, and still verify."""

import asyncio
import json
import logging
import ssl

import aiohttp
import kopf
import pytest
from kubernetes.aio.client import CoreV1Api
from support.authority import Authority
from support.scripted_server import Reply, serving

from gradsharding.kube.main import log_in
from gradsharding.kube.runtime.api import connect

OLD = Authority("microk8s", has_key_usage=False)


@pytest.fixture(autouse=True)
def _strict_as_in_python_3_13(monkeypatch):
    create = ssl.create_default_context

    def create_strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)


async def ask_as_kopf():
    connection = log_in(logger=logging.getLogger(__name__), settings=kopf.OperatorSettings())
    async with (
        aiohttp.ClientSession() as session,
        session.get(connection.server, ssl=connection.as_ssl_context()) as response,
    ):
        await response.read()


async def ask_as_client():
    async with await connect() as client:
        await CoreV1Api(client).read_namespace("team")


@pytest.fixture(params=[ask_as_kopf, ask_as_client])
def ask_server_with(request, tmp_path, monkeypatch):
    def ask(certificate):
        (tmp_path / "ca.crt").write_text(OLD.pem)
        (tmp_path / "server.pem").write_text(certificate)
        reply = Reply(200, b"{}", {"Content-Type": "application/json"})
        with serving(lambda _: reply, tmp_path / "server.pem") as (endpoint, requests):
            cluster = {"server": endpoint, "certificate-authority": str(tmp_path / "ca.crt")}
            config = {
                "current-context": "a",
                "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
                "clusters": [{"name": "a", "cluster": cluster}],
                "users": [{"name": "a", "user": {"token": "token"}}],
            }
            (tmp_path / "config").write_text(json.dumps(config))
            monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
            monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
            asyncio.run(request.param())
        return requests

    # On a machine that is itself a pod, the service account would take precedence.
    monkeypatch.setattr(kopf, "login_with_service_account", lambda **_: None)
    return ask


def test_ca_without_key_usage_is_trusted(ask_server_with):
    assert len(ask_server_with(OLD.issue())) == 1


@pytest.mark.parametrize(
    "certificate",
    [Authority("other").issue(), OLD.issue("127.0.0.2"), OLD.issue(days=-1)],
    ids=["other CA", "other name", "expired"],
)
def test_invalid_certificate_is_rejected(ask_server_with, certificate):
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        ask_server_with(certificate)
