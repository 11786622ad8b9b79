"""Virtual-host addressing, against SeaweedFS with a domain name."""

import shlex
import socket

import numpy as np
import pytest

from gradsharding._shared.store.checks import FACTS, Result, examine
from gradsharding._shared.store.embedded import EmbeddedStore
from gradsharding._shared.store.embedded.seaweedfs import find_weed
from gradsharding._tools.session.connections import CheckTarget, open_bench
from gradsharding.client import Store, download, upload

pytestmark = pytest.mark.server
DOMAIN = "s3.test"


@pytest.fixture(scope="module")
def wildcard_dns():
    """Resolve every host of the domain to this machine, like a wildcard DNS record."""
    known = socket.getaddrinfo

    def look_up(host, *arguments, **options):
        name = host.decode() if isinstance(host, bytes) else host
        inside = name is not None and (name == DOMAIN or name.endswith(f".{DOMAIN}"))
        return known("127.0.0.1" if inside else host, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", look_up)
        yield


@pytest.fixture(scope="module")
def server(wildcard_dns, tmp_path_factory):
    folder = tmp_path_factory.mktemp("domain")
    program = folder / "weed-of-a-domain"
    program.write_text(
        f'#!/bin/sh\nexec {shlex.quote(str(find_weed()))} "$@" -s3.domainName={DOMAIN}\n'
    )
    program.chmod(0o755)
    data = folder / "data"
    data.mkdir()
    with EmbeddedStore.start(data, program=program) as store:
        store.create_bucket("federation")
        yield store


@pytest.fixture
def endpoint(server, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", server.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", server.secret_key)
    for name in ("AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    return server.endpoint.replace("127.0.0.1", DOMAIN)


ADDRESSING_CHECKS = [
    fact for fact in FACTS if fact.name in ("odd-keys", "urls", "urls-do-one-thing", "abort")
]
"""Together these address the bucket, objects and parts, with credentials and presigned URLs."""


@pytest.mark.parametrize(
    "facts",
    [ADDRESSING_CHECKS, pytest.param(FACTS, marks=pytest.mark.soak)],
    ids=["addressing", "all"],
)
def test_checks_pass_with_virtual_hosts(endpoint, facts):
    place = CheckTarget(endpoint, "us-east-1", "federation", "doctor/", "VirtualHost")
    bench = open_bench(place, None)
    assert bench.bucket.origin == endpoint.replace(DOMAIN, f"federation.{DOMAIN}")
    findings = examine(bench, facts=facts)
    assert findings
    assert [one for one in findings if one.result is Result.BROKEN] == []
    assert bench.keys() == []


def test_client_round_trip_with_virtual_hosts(endpoint, server, tmp_path):
    keys = ("federation", server.access_key, server.secret_key)
    store = Store(endpoint, *keys, addressing_style="VirtualHost")
    large = {"w": np.arange(6 << 20, dtype=np.float32)}
    done = upload(large, store, "u/ä 1.safetensors", num_examples=3)
    got = download(store, "u/ä 1.safetensors", tmp_path / "got")
    assert (got.bytes, got.etag) == (done.bytes, done.etag)
    assert done.etag.endswith("-2")  # a multipart upload
    seen = server.bucket("federation").stat("u/ä 1.safetensors")
    assert seen.etag == done.etag
