"""Refreshing the credentials of ``aws login``, against a loopback mock."""

import hashlib
import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from botocore import credentials as botocore_credentials
from botocore.exceptions import ClientError
from botocore.retries.standard import ExponentialBackoff
from support.aws_identity import ROLE, IdentityServer, clear_aws_environment

from gradsharding._coordinator.platforms.aws_lambda.errors import CredentialsFailed
from gradsharding._coordinator.platforms.aws_lambda.session import open_session
from gradsharding._shared.store.credentials import ambient, aws_chain
from gradsharding._shared.store.credentials.aws_config import Profile
from gradsharding.errors import StoreUnreachable

PROFILES = (
    f"[profile lab]\nlogin_session = {ROLE}\n"
    f"[profile assumed]\nrole_arn = {ROLE}\nsource_profile = lab\n"
)


@pytest.fixture(autouse=True)
def aws(monkeypatch, tmp_path):
    clear_aws_environment(monkeypatch, tmp_path)
    (tmp_path / "config").write_text(PROFILES)
    # Only botocore[crt] can sign the refresh request, and the mock checks no signature.
    monkeypatch.setattr(botocore_credentials, "EC", Mock())
    monkeypatch.setattr(botocore_credentials, "_build_add_dpop_header_handler", unsigned)
    monkeypatch.setattr(ExponentialBackoff, "delay_amount", lambda *_: 0)
    with IdentityServer() as server:
        variables = server.variables() | {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_REGION": "eu-west-1",
            "AWS_MAX_ATTEMPTS": "1",
            "AWS_ENDPOINT_URL_SIGNIN": f"{server.url}/signin",
            "AWS_LOGIN_CACHE_DIRECTORY": str(tmp_path),
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield server


def unsigned(_private_key):
    return lambda **_: None


@pytest.fixture
def log_in(tmp_path):
    def write_cache(seconds_left):
        expiration = datetime.now(UTC) + timedelta(seconds=seconds_left)
        keys = {"accessKeyId": "cached", "secretAccessKey": "secret", "sessionToken": "token"}
        keys |= {"accountId": "123456789012", "expiresAt": f"{expiration:%Y-%m-%dT%H:%M:%SZ}"}
        token = {"accessToken": keys, "refreshToken": "old", "dpopKey": "AAAA"}
        token["clientId"] = "arn:aws:signin:::devtools/same-device"
        name = hashlib.sha256(ROLE.encode()).hexdigest()
        (tmp_path / f"{name}.json").write_text(json.dumps(token))

    return write_cache


@pytest.fixture(params=["as-installed", "hiding-failures"])
def any_botocore(request, monkeypatch):
    """From 1.45, botocore keeps the old keys after a failed refresh. Let any version do that."""
    if request.param == "as-installed":
        return
    refresh = botocore_credentials.RefreshableCredentials._refresh

    def refresh_quietly(self):
        with suppress(ClientError):
            refresh(self)

    monkeypatch.setattr(botocore_credentials.RefreshableCredentials, "_refresh", refresh_quietly)


def fetch(profile):
    return aws_chain.fetch(Profile.select(profile), "the test", metadata=False, timeout=(2, 10))


def test_login_is_refreshed_with_only_aws_region(log_in):
    log_in(-60)
    assert ambient("lab").retrieve().access_key == "signin-1"


@pytest.mark.parametrize("profile", ["lab", "assumed"])
def test_expired_login_waits_for_its_service(aws, log_in, any_botocore, profile):
    log_in(-60)
    aws.status = 503
    with pytest.raises(StoreUnreachable):
        fetch(profile)
    assert aws.services() == {"signin"}

    aws.status = 200
    assert fetch(profile)[0] == {"lab": "signin-1", "assumed": "sts-2"}[profile]


def test_valid_login_outlasts_a_failed_refresh(aws, log_in):
    log_in(800)
    aws.status = 503
    assert fetch("lab")[0] == "cached"


def test_lambda_request_with_an_expired_login_is_retried(aws, log_in, any_botocore):
    log_in(-60)
    aws.status = 503
    with pytest.raises(CredentialsFailed) as caught:
        open_session(None, "lab").get_credentials().get_frozen_credentials()
    assert caught.value.kwargs["reason"] is None
