"""The credentials of Lambda requests, against loopback mocks."""

import asyncio
import json
import sys

import pytest
from botocore import UNSIGNED, credentials
from botocore.config import Config
from support.aws_identity import ROLE, IdentityServer, clear_aws_environment

from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform, connect
from gradsharding._coordinator.platforms.aws_lambda.session import open_session
from gradsharding._coordinator.platforms.base import FunctionSpec, Unreachable
from gradsharding.cli import main
from gradsharding.errors import RoundFailed

KEYS = "aws_access_key_id = BASE\naws_secret_access_key = never-shown\n"
ASSUMED = f"role_arn = {ROLE}\nsource_profile = base\n[profile base]\n{KEYS}"
EXPIRED = {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "never-shown"}
EXPIRED["Expiration"] = "2020-01-01T00:00:00Z"


@pytest.fixture(autouse=True)
def aws(monkeypatch, tmp_path):
    clear_aws_environment(monkeypatch, tmp_path)
    with IdentityServer() as server:
        variables = server.variables() | {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_REGION": "eu-west-1",
            "AWS_MAX_ATTEMPTS": "1",
            "AWS_ENDPOINT_URL": f"{server.url}/store",
            "AWS_ENDPOINT_URL_LAMBDA": f"{server.url}/lambda",
            "AWS_ENDPOINT_URL_SIGNIN": f"{server.url}/signin",
            "AWS_LOGIN_CACHE_DIRECTORY": str(tmp_path),
            "HTTPS_PROXY": server.url,  # A request meant for AWS would end here.
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield server
    assert "store" not in server.services()


@pytest.fixture
def profile(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_PROFILE", "lab")
    return lambda settings: (tmp_path / "config").write_text(f"[profile lab]\n{settings}")


@pytest.fixture
def web_identity(monkeypatch, tmp_path):
    (tmp_path / "token").write_text("never-shown")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ROLE_ARN", ROLE)


@pytest.fixture
def failed_deploy(aws, capsys):
    """Run ``lambda deploy``, which must fail before it reaches Lambda, and return its result."""

    def run(*options):
        assert main(["lambda", "deploy", "--function", "f", "--json", *options]) != 0
        out, err = capsys.readouterr()
        assert "never-shown" not in out + err
        assert "lambda" not in aws.services()
        result = json.loads(out)
        return result["reason"], result["message"]

    return run


def test_web_identity_is_exchanged_at_the_sts_endpoint(aws, web_identity):
    connect(None).get_function_configuration(FunctionName="f")
    exchange, request = aws.requests
    assert (exchange.service, exchange.parameters["WebIdentityToken"]) == ("sts", "never-shown")
    assert "Credential=sts-1/" in request.headers["authorization"]


@pytest.mark.parametrize("service", ["sts", "sso", "sso-oidc", "signin"])
@pytest.mark.parametrize("is_in_profile", [False, True])
def test_credential_services_do_not_use_the_store_endpoint(
    aws, profile, monkeypatch, service, is_in_profile
):
    """Only creates the client, as a provider does; it sends nothing."""
    profile(f"endpoint_url = {aws.url}/store\n{KEYS}" if is_in_profile else KEYS)
    if is_in_profile:
        monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.delenv(f"AWS_ENDPOINT_URL_{service.upper().replace('-', '_')}")
    session = open_session(None, None)._session
    client = session.create_client(service, config=Config(signature_version=UNSIGNED))
    assert client.meta.endpoint_url.startswith("https://")
    assert "eu-west-1" in client.meta.endpoint_url


@pytest.mark.parametrize(
    ("program", "named"),
    [
        ("raise SystemExit('never-shown')", "credential_process"),
        ("print('never-shown')", "malformed"),
        ("print('[]')", "malformed"),
        (f"print({json.dumps(EXPIRED)!r})", "expired"),
    ],
)
def test_failing_credential_process_is_reported(profile, failed_deploy, tmp_path, program, named):
    (tmp_path / "issue.py").write_text(program)
    profile(f"credential_process = {sys.executable} -S {tmp_path / 'issue.py'}\n")
    reason, message = failed_deploy()
    assert (reason, named in message, "'lab'" in message) == ("CredentialsMissing", True, True)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ("credential_process = /no/program\n", "/no/program"),
        (f"role_arn = {ROLE}\nsource_profile = absent\n", "absent"),
        (f"role_arn = {ROLE}\nweb_identity_token_file = /no/token\n", "/no/token"),
        (f"login_session = {ROLE}\n", "pip install 'botocore[crt]'"),
        ("never-shown\n", "cannot be parsed"),
    ],
)
def test_unusable_profile_is_reported(profile, failed_deploy, monkeypatch, settings, named):
    monkeypatch.setattr(credentials, "EC", None)  # as without botocore[crt]
    profile(settings)
    reason, message = failed_deploy()
    assert (reason, named in message) == ("CredentialsMissing", True)


def test_missing_login_is_reported(profile, failed_deploy, monkeypatch):
    monkeypatch.setattr(credentials, "EC", object())  # as with botocore[crt]
    profile(f"login_session = {ROLE}\n")
    reason, message = failed_deploy()
    assert (reason, "aws login --profile lab" in message) == ("CredentialsExpired", True)


def test_invalid_region_and_endpoints_are_reported(profile, failed_deploy, monkeypatch):
    profile(ASSUMED)
    reason, message = failed_deploy("--region", "eu west")
    assert (reason, "'eu west'" in message) == ("RegionMissing", True)
    for service, expected in (("STS", "CredentialsMissing"), ("LAMBDA", "LambdaUnreachable")):
        monkeypatch.setenv(f"AWS_ENDPOINT_URL_{service}", "never-shown")
        reason, message = failed_deploy()
        assert (reason, f"AWS_ENDPOINT_URL_{service}" in message) == (expected, True)


@pytest.mark.parametrize(("status", "expected"), [(403, RoundFailed), (503, Unreachable)])
def test_sts_errors_are_not_blamed_on_lambda(aws, profile, status, expected):
    profile(ASSUMED)
    aws.status = status
    function = FunctionSpec(256, 5, 8, 8, ("http://store:9000",))
    with pytest.raises(expected, match="AssumeRole") as caught:
        asyncio.run(LambdaPlatform("gradsharding-f").prepare(function))
    assert aws.services() == {"sts"}
    if expected is RoundFailed:
        assert caught.value.reason == "AccessDenied"
