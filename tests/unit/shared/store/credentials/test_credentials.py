"""Credential sources: precedence, refresh and errors."""

import socket
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import pytest
import urllib3
from support.aws_identity import clear_aws_environment

from gradsharding._shared.store.credentials import (
    Credentials,
    RefreshingProvider,
    ambient,
    credentials_for,
    resolve_endpoint,
    static,
)
from gradsharding.errors import StoreRefused, StoreUnreachable


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    """Clear all credentials, and use ``tmp_path / "credentials"`` as the credentials file."""
    clear_aws_environment(monkeypatch, tmp_path)
    return monkeypatch


def keys(provider):
    found = provider.retrieve()
    return found.access_key, found.secret_key, found.session_token


def write_profiles(tmp_path):
    (tmp_path / "credentials").write_text(
        "[default]\naws_access_key_id=D\naws_secret_access_key=d\n"
        "[lab]\naws_access_key_id=L\naws_secret_access_key=l\naws_session_token=t\n"
    )


def test_environment_takes_precedence(environment, tmp_path):
    write_profiles(tmp_path)
    environment.setenv("MINIO_ACCESS_KEY", "M")  # ignored: these usually configure a server
    environment.setenv("MINIO_SECRET_KEY", "m")
    assert keys(ambient()) == ("D", "d", None)

    environment.setenv("AWS_ACCESS_KEY_ID", "A")
    environment.setenv("AWS_SECRET_ACCESS_KEY", "a")
    environment.setenv("AWS_SESSION_TOKEN", "t")
    assert keys(ambient()) == ("A", "a", "t")


def test_credentials_file_is_the_fallback(environment, tmp_path):
    write_profiles(tmp_path)
    assert keys(ambient()) == ("D", "d", None)

    environment.setenv("AWS_PROFILE", "lab")
    assert keys(ambient()) == ("L", "l", "t")


def test_rotated_credentials_file_is_reread(tmp_path):
    write_profiles(tmp_path)
    provider = ambient(fresh=timedelta(0))
    assert keys(provider) == ("D", "d", None)
    (tmp_path / "credentials").write_text(
        "[default]\naws_access_key_id=E\naws_secret_access_key=e\n"
    )
    assert keys(provider) == ("E", "e", None)


def test_percent_signs_in_secret_are_literal(tmp_path):
    (tmp_path / "credentials").write_text(
        "[default]\naws_access_key_id=D\naws_secret_access_key=a%b%%c%(x)s\n"
    )
    assert keys(ambient()) == ("D", "a%b%%c%(x)s", None)


def test_named_profile_is_the_only_source(environment, tmp_path):
    write_profiles(tmp_path)
    environment.setenv("AWS_ACCESS_KEY_ID", "A")
    environment.setenv("AWS_SECRET_ACCESS_KEY", "a")

    assert keys(ambient("lab")) == ("L", "l", "t")
    with pytest.raises(StoreRefused, match="profile 'none'"):
        ambient("none")


def test_missing_credentials_name_the_variables():
    with pytest.raises(StoreRefused, match=r"AWS_ACCESS_KEY_ID.*AWS_PROFILE") as refused:
        ambient()
    assert refused.value.code == "NoCredentials"


def test_access_key_without_secret_is_rejected(environment):
    environment.setenv("AWS_ACCESS_KEY_ID", "A")
    with pytest.raises(StoreRefused):
        ambient()
    with pytest.raises(StoreRefused, match="empty"):
        static("A", "")


def test_invalid_credentials_file_is_named_without_its_content(tmp_path):
    (tmp_path / "credentials").write_text("aws_secret_access_key=never-shown\n")
    with pytest.raises(StoreRefused, match="/credentials ") as refused:
        ambient()
    assert "never-shown" not in str(refused.value)


def test_unresponsive_credential_service_times_out(monkeypatch, tmp_path):
    for name in (
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "MINIO_ACCESS_KEY",
        "MINIO_SECRET_KEY",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        address = "http://{}:{}/keys".format(*silent.getsockname())
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", address)
        with pytest.raises(StoreRefused, match=r"FULL_URI.*did not respond"):
            ambient(iam=True, silent=urllib3.Timeout(connect=0.2, read=0.2))


def test_import_loads_only_the_standard_library():
    program = "import sys, gradsharding._shared.store.credentials; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"botocore", "minio", "urllib3", "numpy"} & set(loaded)


def test_repr_hides_secrets():
    provider = static("A", "never-shown", "never-shown")
    assert "never-shown" not in repr(provider) + repr(provider.retrieve())


def test_provider_keeps_its_source_when_the_environment_changes(environment, tmp_path):
    write_profiles(tmp_path)
    provider = ambient(fresh=timedelta(0))
    environment.setenv("AWS_PROFILE", "lab")
    environment.setenv("AWS_ACCESS_KEY_ID", "A")
    environment.setenv("AWS_SECRET_ACCESS_KEY", "a")
    assert keys(provider) == ("D", "d", None)


def test_keys_in_the_config_file_are_found(tmp_path):
    (tmp_path / "config").write_text(
        "[profile 'my lab']\naws_access_key_id=C\naws_secret_access_key=c\n"
    )
    assert keys(ambient("my lab")) == ("C", "c", None)


@pytest.mark.parametrize(
    ("value", "expected"),
    [("2030-01-02T03:04:05Z", datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)), ("soon", None)],
)
def test_environment_expiration_is_read(environment, value, expected):
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"):
        environment.setenv(f"AWS_{name}", "x")
    environment.setenv("AWS_CREDENTIAL_EXPIRATION", value)
    assert ambient().retrieve().expiration == expected


class Source:
    """Issue credentials that last an hour by a manual clock. The access key counts the fetches."""

    def __init__(self):
        self.now = self.start = datetime(2030, 1, 1, tzinfo=UTC)
        self.fetches, self.before_fetch = 0, lambda: None
        self.provider = RefreshingProvider(self.fetch, clock=lambda: self.now)

    def fetch(self):
        self.fetches += 1
        self.before_fetch()
        return Credentials(str(self.fetches), "s", "t", self.now + timedelta(hours=1))

    def key_at(self, minute, lifetime=0):
        self.now = self.start + timedelta(minutes=minute)
        return credentials_for(self.provider, timedelta(minutes=lifetime)).access_key


def test_refresh_happens_halfway_to_expiration():
    source = Source()
    assert [source.key_at(minute) for minute in (29, 30, 59, 60, 500)] == ["1", "2", "2", "3", "4"]


def test_long_lived_url_refreshes_early_at_most_once_a_minute():
    source = Source()
    assert [source.key_at(minute, lifetime=50) for minute in (9, 11)] == ["1", "2"]
    assert [source.key_at(minute, lifetime=600) for minute in (11.5, 12, 12.5)] == ["2", "3", "3"]


def test_pause_between_polls_follows_the_monotonic_clock(monkeypatch):
    issued = (Credentials(key, "s") for key in "12")
    monotonic = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: monotonic[0])
    provider = RefreshingProvider(issued.__next__, poll=True)
    assert provider.retrieve().access_key == "1"
    monotonic[0] += 60
    assert provider.retrieve().access_key == "2"


def test_failed_refresh_keeps_credentials_until_they_expire(caplog):
    def fail():
        raise StoreUnreachable("issuer is down")

    source = Source()
    source.before_fetch = fail
    assert [source.key_at(minute) for minute in (30, 30.5, 31, 59)] == ["1"] * 4
    assert source.fetches == 4
    assert caplog.text.count("issuer is down") == 1
    with pytest.raises(StoreUnreachable, match="issuer is down"):
        source.key_at(60)
    source.before_fetch = lambda: None
    assert source.key_at(60) == "6"


def test_slow_refresh_does_not_block_other_threads():
    source, started, release = Source(), threading.Event(), threading.Event()
    source.before_fetch = lambda: (started.set(), release.wait(30))
    refreshing = threading.Thread(target=source.key_at, args=(40,))
    refreshing.start()
    assert started.wait(30)
    assert source.key_at(40) == "1"
    release.set()
    refreshing.join()
    assert (source.key_at(40), source.fetches) == ("2", 2)


def test_endpoint_precedence_matches_botocore(environment, tmp_path):
    import botocore.loaders
    import botocore.session

    loader = botocore.loaders.create_loader()  # Shared, because loading the S3 model is slow.

    def check(expected):
        session = botocore.session.Session(profile="lab")
        session.register_component("data_loader", loader)
        client = session.create_client(
            "s3", "eu-west-1", aws_access_key_id="A", aws_secret_access_key="a"
        )
        assert resolve_endpoint("lab") == expected
        assert client.meta.endpoint_url == (expected or "https://s3.eu-west-1.amazonaws.com")

    config = tmp_path / "config"
    config.write_text("[default]\nendpoint_url = http://default\n[profile lab]\n")
    check(None)
    profile = "[profile lab]\nendpoint_url = http://profile\n"
    config.write_text(profile)
    check("http://profile")
    config.write_text(
        f"{profile}services = own\n[services own]\nsts =\n  endpoint_url = http://sts\n"
        "s3 =\n  addressing_style = path\n  endpoint_url = http://services\n"
    )
    check("http://services")
    environment.setenv("AWS_ENDPOINT_URL", "http://shared")
    check("http://shared")
    environment.setenv("AWS_ENDPOINT_URL_S3", "http://s3")
    check("http://s3")
    config.write_text(f"{profile}ignore_configured_endpoint_urls = true\n")
    check(None)
    environment.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "false")
    check("http://s3")
    config.write_text(profile)
    environment.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "True")
    check(None)


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("endpoint_url = never-shown:9000", "endpoint_url of AWS profile 'default'"),
        ("endpoint_url = http://me:never-shown@host", "endpoint_url of AWS profile 'default'"),
        ("endpoint_url = http://host:port", "endpoint_url of AWS profile 'default'"),
        ("services = absent", r"\[services absent\]"),
    ],
)
def test_invalid_endpoint_names_its_source(tmp_path, setting, expected):
    (tmp_path / "config").write_text(f"[default]\n{setting}\n")
    with pytest.raises(StoreRefused, match=expected) as raised:
        resolve_endpoint()
    assert raised.value.code == "InvalidEndpoint"
    assert "never-shown" not in str(raised.value)
