"""Validation of a round's store hosts and CA certificates."""

import asyncio
import base64
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.round_kit import manifest
from support.sliced_rounds import ON_LAMBDA

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._shared.store.credentials import static
from gradsharding.api.spec import parse_round
from gradsharding.kube.runtime.driver_factory import MAX_CERTIFICATE_BYTES, DriverFactory
from gradsharding.kube.runtime.endpoints import EndpointRefused
from gradsharding.kube.runtime.secrets import RotatingKeys, SecretUnusable
from gradsharding.kube.runtime.settings import PodSettings, Settings
from gradsharding.kube.wiring import connect_bucket

ADDRESSES = {"kubernetes.default.svc": ["10.96.0.1"], "default.svc": []}


def factory(resolve=None, allowed="*.svc", secrets=None):
    return DriverFactory(
        Settings(PodSettings("image"), (allowed,), ambient_credentials=True),
        secrets=secrets,
        api_servers={("10.96.0.1", 443)},
        bucket=None,
        platform=None,
        resolve=resolve,
        check_store=lambda bucket, prefix: None,
        ambient=lambda: None,
        clock=lambda: 0.0,
    )


def check(bucket, allowed="*.svc", function=None, others=(), **store):
    document = manifest()
    spec = document["spec"]
    spec["store"], spec["function"] = store, function or {}
    spec["updates"]["bucket"] = spec["output"]["bucket"] = bucket
    resolved = []

    def resolve(host):
        resolved.append(host)
        return ADDRESSES.get(host, ["192.0.2.1"])

    asyncio.run(factory(resolve, allowed).check(parse_round(document), *others))
    return resolved


def test_virtual_hosts_are_checked():
    endpoint = "https://minio.storage.svc"
    assert check("federation", endpoint=endpoint) == ["minio.storage.svc"]
    assert check("federation", endpoint=endpoint, addressingStyle="VirtualHost") == [
        "minio.storage.svc",
        "federation.minio.storage.svc",
    ]


def test_rejects_bucket_host_of_api_server():
    store = {"endpoint": "https://default.svc"}
    check("kubernetes", **store)
    with pytest.raises(EndpointRefused, match=r"kubernetes\.default\.svc:443.*API server"):
        check("kubernetes", addressingStyle="VirtualHost", **store)


def test_rejects_pointer_host_of_api_server():
    store = {"endpoint": "https://default.svc", "addressingStyle": "VirtualHost"}
    with pytest.raises(EndpointRefused, match=r"kubernetes\.default\.svc:443"):
        check("federation", others=["kubernetes"], **store)


def test_bucket_host_must_be_allowed():
    with pytest.raises(EndpointRefused, match=r"federation\.minio\.example:443.*ALLOWED_ENDPOINTS"):
        check(
            "federation",
            allowed="minio.example",
            endpoint="https://minio.example",
            addressingStyle="VirtualHost",
        )


def test_public_endpoint_must_be_allowed_for_lambda():
    store = {"endpoint": "https://minio.storage.svc", "publicEndpoint": "https://minio.example"}
    elsewhere = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}}
    assert check("federation", "*", elsewhere, **store) == ["minio.storage.svc", "minio.example"]
    with pytest.raises(EndpointRefused, match=r"spec\.store\.publicEndpoint minio\.example:443"):
        check("federation", function=elsewhere, **store)


def test_public_endpoint_is_unchecked_for_knative():
    store = {"endpoint": "https://minio.storage.svc", "publicEndpoint": "https://minio.example"}
    assert check("federation", **store) == ["minio.storage.svc"]


@pytest.mark.parametrize("size", [2_000, MAX_CERTIFICATE_BYTES, MAX_CERTIFICATE_BYTES + 1])
def test_certificate_size_limit(size):
    class Secrets:
        async def secret(self, _namespace, _name, max_age):
            return {"ca.crt": base64.b64encode(b"x" * size).decode()}

    document = manifest()
    document["spec"]["store"] = {"endpoint": "https://minio.storage.svc", "caSecretName": "ca"}
    read = factory(secrets=Secrets()).read_secrets(parse_round(document), "n", RotatingKeys())
    if size <= MAX_CERTIFICATE_BYTES:
        assert len(asyncio.run(read)) == size
    else:
        with pytest.raises(SecretUnusable, match=r"ca\.crt.*128,001"):
            asyncio.run(read)


@pytest.mark.parametrize(("endpoint", "limit"), [(None, 128), ("https://minio.storage.svc", 16)])
def test_round_on_lambda_is_wide_only_on_s3(endpoint, limit):
    wanted = parse_round(manifest(store={"endpoint": endpoint}, function=ON_LAMBDA))
    wired = replace(
        factory(),
        bucket=connect_bucket,
        platform=lambda *_: LambdaPlatform("f"),
        ambient=lambda: static("any", "keys"),
    )
    identity = SimpleNamespace(
        namespace="federation",
        owner={},
        uid="uid",
        store="store",
        created=0.0,
        is_in_series=False,
        has_pointer=False,
    )
    driver = wired.driver(wanted, identity, RotatingKeys(), "")
    assert driver.round.context.spec.function.concurrency == limit
