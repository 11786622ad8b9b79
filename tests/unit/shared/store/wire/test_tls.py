"""A failed TLS handshake is reported with OpenSSL's reason and the matching fix."""

import ipaddress
import socket
import ssl
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from support.scripted_server import Reply, serving

from gradsharding._shared.store.wire.tls import context_from_file, context_from_pem
from gradsharding.client import RetryPolicy, Store
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding_reducer.network.allowed_origins import (
    CA_PEM_VARIABLE,
    ORIGINS_VARIABLE,
    AllowedOrigins,
    parse_address,
)
from gradsharding_reducer.network.certificates import certificate_advice

PEM = serialization.Encoding.PEM
CERT_SIGN = x509.KeyUsage(
    digital_signature=False, content_commitment=False, key_encipherment=False,
    data_encipherment=False, key_agreement=False, key_cert_sign=True, crl_sign=False,
    encipher_only=False, decipher_only=False,
)  # fmt: skip


def issue(folder, *, address="127.0.0.1", days=1, is_old=False, is_ca=True):
    """Write a CA and a server certificate, and return their paths.

    An old CA has no keyUsage, and its basicConstraints is not critical.
    """
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now = datetime.now(UTC)

    def certificate(subject, public_key, days, *extensions):
        builder = x509.CertificateBuilder(
            x509.Name.from_rfc4514_string("CN=test CA"),
            x509.Name.from_rfc4514_string(f"CN={subject}"),
            public_key,
            x509.random_serial_number(),
            now - timedelta(days=9),
            now + timedelta(days=days),
        )
        for extension in (
            x509.SubjectKeyIdentifier.from_public_key(public_key),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()),
            *extensions,
        ):
            is_critical = isinstance(extension, x509.BasicConstraints | x509.KeyUsage)
            builder = builder.add_extension(extension, is_critical and not is_old)
        return builder.sign(ca_key, hashes.SHA256()).public_bytes(PEM)

    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
    ca, server = folder / "ca.pem", folder / "server.pem"
    extensions = [x509.BasicConstraints(is_ca, None), *([] if is_old else [CERT_SIGN])]
    ca.write_bytes(certificate("test CA", ca_key.public_key(), 1, *extensions))
    server.write_bytes(
        certificate("store", key.public_key(), days, names)
        + key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return ca, server


def read(endpoint, ca=None):
    policy = RetryPolicy(tries=2, pause=0.001)
    store = Store(endpoint, "bucket", "K", "S", ca_file=ca and str(ca), retry_policy=policy)
    return store.ask("read 'a'", "GET", "a").body


def rejection(server, ca):
    with (
        serving(lambda _: Reply(200), server) as (endpoint, _),
        pytest.raises(StoreRefused) as raised,
    ):
        read(endpoint, ca)
    assert raised.value.code == "CertificateNotTrusted"
    return str(raised.value)


def test_unknown_issuer_asks_for_the_ca(tmp_path):
    _, server = issue(tmp_path)
    message = rejection(server, None)
    assert "unable to get local issuer" in message
    assert "AWS_CA_BUNDLE" in message


@pytest.mark.parametrize(
    ("fault", "reason"), [({"days": -1}, "expired"), ({"address": "127.0.0.2"}, "mismatch")]
)
def test_faulty_certificate_does_not_ask_for_the_ca(tmp_path, fault, reason):
    ca, server = issue(tmp_path, **fault)
    message = rejection(server, ca)
    assert reason in message
    assert "AWS_CA_BUNDLE" not in message


@pytest.fixture
def strict_python(monkeypatch):
    """Python sets this flag by default from 3.13 on."""
    create = ssl.create_default_context

    def create_strict():
        context = create()
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)


def handshake(endpoint, context):
    address = parse_address(endpoint)
    with socket.create_connection((address.host, address.port)) as plain:
        context.wrap_socket(plain, server_hostname=address.host).close()


def as_site(endpoint, ca):
    handshake(endpoint, context_from_file(str(ca)))


def as_operator(endpoint, ca):
    handshake(endpoint, context_from_pem(ca.read_text()))


def as_reducer(endpoint, ca):
    environment = {ORIGINS_VARIABLE: endpoint, CA_PEM_VARIABLE: ca.read_text()}
    origins = AllowedOrigins.from_environment(environment)
    with closing(origins.connect(parse_address(endpoint), 60)) as connection:
        connection.connect()


@pytest.mark.usefixtures("strict_python")
@pytest.mark.parametrize("connect", [as_site, as_operator, as_reducer])
def test_older_ca_is_trusted_only_if_it_is_the_named_one(tmp_path, connect):
    ca, server = issue(tmp_path, is_old=True)
    (tmp_path / "other").mkdir()
    other, _ = issue(tmp_path / "other", is_old=True)
    with serving(lambda _: Reply(200), server) as (endpoint, _):
        connect(endpoint, ca)
        with pytest.raises(ssl.SSLCertVerificationError):
            connect(endpoint, other)


@pytest.mark.usefixtures("strict_python")
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"days": -1}, "expired"),
        ({"address": "127.0.0.2"}, "mismatch"),
        ({"is_ca": False}, "invalid CA"),
    ],
)
def test_older_ca_excuses_no_other_fault(tmp_path, fault, reason):
    ca, server = issue(tmp_path, is_old=True, **fault)
    assert reason in rejection(server, ca)


@pytest.mark.usefixtures("strict_python")
def test_older_ca_of_the_system_must_be_named(tmp_path, monkeypatch):
    ca, server = issue(tmp_path, is_old=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    with (
        serving(lambda _: Reply(200), server) as (endpoint, _),
        pytest.raises(ssl.SSLCertVerificationError) as raised,
    ):
        handshake(endpoint, context_from_pem.__wrapped__(None))
    assert "set the variable" in certificate_advice(raised.value, "set the variable")


def test_handshake_with_plain_http_includes_the_reason():
    with (
        serving(lambda _: Reply(200)) as (endpoint, _),
        pytest.raises(StoreUnreachable, match=r"TLS failed: [A-Z_]+\).*http://"),
    ):
        read(endpoint.replace("http:", "https:"))
