"""A store's certificate or CA changes while sites, coordinators and reducers use it."""

import os
import ssl
import time
from contextlib import closing
from dataclasses import replace

import pytest
from support.authority import Authority
from support.round_kit import manifest
from support.scripted_server import Reply, serving

from gradsharding._coordinator.execution.functions import function_spec
from gradsharding._shared.documents.site_failure import (
    FAILURE_VARIABLE,
    Cause,
    read_failure,
    record_error,
)
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._tools.session.connections import following_certificates, open_buckets
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.spec import parse_round
from gradsharding.client import RetryPolicy, Store
from gradsharding.errors import StoreError, StoreRefused, StoreUnreachable
from gradsharding.errors.reason import Reason
from gradsharding.kube.runtime.reasons import blocking_reason
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import StoreFailure
from gradsharding_reducer.network import s3_client
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.responses import Request
from gradsharding_reducer.task import UrlKind

SOON = RetryPolicy(tries=2, pause=0.001)
ROOT = Authority("root")
OTHER = Authority("other")
FAULTS = {
    "expired": ROOT.issue(days=-1),
    "mismatch": ROOT.issue("127.0.0.2"),
    "local issuer": OTHER.issue(),
}
"""Server certificates, by a phrase of OpenSSL's reason for rejecting them."""


class TlsStore:
    """Each request needs a new handshake, which gets the certificate that was shown last."""

    def __init__(self, folder):
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.bundle = folder / "bundle.pem"
        self.bundle.write_text(ROOT.pem)
        self._file = folder / "server.pem"
        self.show(ROOT.issue())

    def show(self, certificate):
        self._file.write_text(certificate)
        self.context.load_cert_chain(self._file)


@pytest.fixture
def store(tmp_path):
    store = TlsStore(tmp_path)
    reply = Reply(200, b"body", {"Connection": "close"})
    with serving(lambda _: reply, store.context) as (store.endpoint, store.requests):
        yield store


@pytest.fixture
def site(store):
    def connect():
        client = Store(store.endpoint, "b", "K", "S", ca_file=str(store.bundle), retry_policy=SOON)
        return lambda: client.ask("read 'a'", "GET", "a").body

    return connect


@pytest.fixture
def runner(store, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(store.bundle))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "K")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "S")

    def connect():
        bucket, _ = open_buckets(parse_round(manifest()), None, store.endpoint, SOON)
        return lambda: bucket.get("a")

    return connect


@pytest.fixture
def operator(store):
    def connect():
        settings = "us-east-1", static("K", "S"), store.bundle.read_text()
        bucket = S3Bucket.connect(store.endpoint, "bucket", *settings, retry_policy=SOON)
        return lambda: bucket.get("a")

    return connect


@pytest.mark.parametrize("reason", FAULTS)
@pytest.mark.parametrize("party", ["site", "operator"])
def test_bad_certificate_of_a_known_store_is_an_outage(store, party, reason, request):
    read = request.getfixturevalue(party)()
    read()
    store.show(FAULTS[reason])
    with pytest.raises(StoreUnreachable, match=f"certificate is not trusted: .*{reason}") as raised:
        read()
    assert not isinstance(raised.value, StoreRefused)
    assert len(store.requests) == 1
    store.show(ROOT.issue())
    assert read() == b"body"


@pytest.mark.parametrize(
    ("reason", "is_outage"), [("expired", True), ("mismatch", False), ("local issuer", False)]
)
def test_only_an_expiry_is_awaited_on_the_first_connection(
    store, site, reason, is_outage, tmp_path, monkeypatch
):
    monkeypatch.setenv(FAILURE_VARIABLE, str(tmp_path / "failure"))
    store.show(FAULTS[reason])
    with pytest.raises(StoreRefused, match=reason) as raised:
        site()()
    record_error(raised.value)
    failure = read_failure(tmp_path / "failure")
    assert (failure is not None and failure.cause is Cause.OUTAGE) == is_outage
    assert (blocking_reason(raised.value) is Reason.STORE_UNREACHABLE) == is_outage
    assert store.requests == []


@pytest.mark.parametrize("is_known", [False, True])
def test_bad_certificate_of_a_service_does_not_suggest_a_port_forward(store, runner, is_known):
    read = runner()
    if is_known:
        read()
    store.show(FAULTS["expired"])
    hint = Runtime(endpoint="https://minio.storage.svc").cluster_hint(parse_round(manifest()))
    with pytest.raises(StoreUnreachable, match="expired") as raised, hint:
        read()
    assert "port-forward" not in str(raised.value)


@pytest.mark.parametrize("party", ["site", "runner"])
def test_new_ca_in_the_bundle_is_trusted_without_a_restart(store, party, request):
    read = request.getfixturevalue(party)()
    read()
    store.bundle.write_text(ROOT.pem + OTHER.pem)
    store.show(OTHER.issue())
    assert read() == b"body"


@pytest.mark.parametrize("damage", [os.unlink, lambda file: file.write_text("-----BEGIN")])
def test_unusable_bundle_leaves_the_first_ca_trusted(store, site, damage):
    read = site()
    read()
    damage(store.bundle)
    store.show(FAULTS["expired"])
    with pytest.raises(StoreUnreachable, match="expired"):
        read()
    store.show(ROOT.issue())
    assert read() == b"body"


def test_bundle_of_another_owner_is_ignored(store, site, monkeypatch):
    read = site()
    read()
    store.bundle.write_text(OTHER.pem)
    stat = type(store.bundle).stat

    def of_another_user(path, **options):
        fields = list(stat(path, **options))
        fields[4] += 1  # st_uid; only root could change the real one
        return os.stat_result(fields)

    monkeypatch.setattr(type(store.bundle), "stat", of_another_user)
    store.show(OTHER.issue())
    with pytest.raises(StoreUnreachable, match="local issuer"):
        read()


def reducer_channel(store):
    allowed = AllowedOrigins((store.endpoint,), ca_pem=store.bundle.read_text())
    policy = replace(s3_client.RetryPolicy(), tries=3, first_delay=0.001)
    return closing(s3_client.Channel(allowed, Cancellation(), time.monotonic() + 600, policy))


def read_as_reducer(store, channel):
    request = Request("GET", f"{store.endpoint}/b/a", UrlKind.SOURCE, 0)
    return channel.send(request, 200, lambda response: response.read())


@pytest.mark.parametrize(
    ("reason", "is_known", "retries"),
    [("expired", False, 2), ("local issuer", True, 2), ("local issuer", False, 0)],
)
def test_reducer_retries_unless_its_ca_may_be_wrong(store, reason, is_known, retries):
    with reducer_channel(store) as channel:
        if is_known:
            read_as_reducer(store, channel)
        store.show(FAULTS[reason])
        with pytest.raises(StoreFailure, match=f"certificate is not trusted .*{reason}"):
            read_as_reducer(store, channel)
        assert channel.retries == retries


def test_intermediate_ca_is_trusted_alone_and_its_sibling_is_not(store, site, operator):
    issuing = Authority("issuing", ROOT)
    sibling = Authority("sibling", ROOT)
    store.bundle.write_text(issuing.pem)
    store.show(issuing.issue() + issuing.pem)
    with reducer_channel(store) as channel:
        assert site()() == operator()() == read_as_reducer(store, channel) == b"body"

    store.show(sibling.issue() + sibling.pem + ROOT.pem)
    for connect in (site, operator):
        with pytest.raises(StoreError) as raised:
            connect()()
        assert raised.value.code == "CertificateNotTrusted"
    with reducer_channel(store) as channel, pytest.raises(StoreFailure, match="not trusted"):
        read_as_reducer(store, channel)


def test_reducers_get_the_bundle_as_it_is_when_they_start(store, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(store.bundle))
    spec = parse_round(manifest())
    bucket = S3Bucket.connect(store.endpoint, "bucket", "us-east-1", static("K", "S"))
    certificates = following_certificates(spec)
    store.bundle.write_text(ROOT.pem + OTHER.pem)
    assert function_spec(spec, bucket, bucket, certificates, 1).ca_pem == ROOT.pem + OTHER.pem


@pytest.mark.parametrize("damage", [os.unlink, lambda file: file.write_text("-----BEGIN")])
def test_reducers_keep_the_last_usable_bundle(store, monkeypatch, damage):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(store.bundle))
    certificates = following_certificates(parse_round(manifest()))
    store.bundle.write_text(OTHER.pem)
    certificates()
    damage(store.bundle)
    assert certificates() == OTHER.pem


@pytest.mark.parametrize("party", ["site", "runner"])
def test_new_ca_stays_trusted_after_the_bundle_is_deleted(store, party, request):
    read = request.getfixturevalue(party)()
    read()
    store.bundle.write_text(OTHER.pem)
    store.show(OTHER.issue())
    read()
    store.bundle.unlink()
    store.show(FAULTS["expired"])  # makes it look for the bundle again
    with pytest.raises(StoreUnreachable):
        read()
    store.show(OTHER.issue())
    assert read() == b"body"
