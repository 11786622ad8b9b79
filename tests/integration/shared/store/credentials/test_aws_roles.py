"""Temporary credentials from every AWS source, against loopback mocks."""

import hashlib
import json
import ssl
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from botocore import credentials as botocore_credentials
from botocore import tokens, utils
from support.aws_identity import ROLE, IdentityServer, clear_aws_environment

from gradsharding._shared.store.credentials import Credentials, ambient, credentials_for
from gradsharding.client import Store
from gradsharding.errors import StoreRefused

BASE = "[profile base]\naws_access_key_id = BASE\naws_secret_access_key = never-shown\n"
ASSUMED = f"{BASE}[profile lab]\nrole_arn = {ROLE}\nsource_profile = base\n"
FROM_INSTANCE = f"[profile lab]\nrole_arn = {ROLE}\ncredential_source = Ec2InstanceMetadata\n"
SSO = (
    "[profile lab]\nsso_session = work\nsso_account_id = 123456789012\nsso_role_name = federation\n"
    "[sso-session work]\nsso_region = eu-west-1\nsso_start_url = https://sso.example/start\n"
)


@pytest.fixture(scope="module")
def server():
    with IdentityServer() as running:
        yield running


@pytest.fixture(autouse=True)
def aws(server, monkeypatch, tmp_path):
    server.reset()
    clear_aws_environment(monkeypatch, tmp_path)
    for name, value in server.variables().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{server.url}/store")
    # botocore resolves the home directory when it is imported.
    monkeypatch.setattr(tokens.SSOTokenProvider, "_SSO_TOKEN_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(botocore_credentials.SSOProvider, "_SSO_TOKEN_CACHE_DIR", str(tmp_path))
    yield server
    assert "store" not in server.services()


@pytest.fixture
def configure(tmp_path):
    return (tmp_path / "config").write_text


@pytest.fixture
def select(aws, monkeypatch, tmp_path):
    """Configure a role through the environment, by the name of the service that issues it."""

    def select(service):
        token = tmp_path / "token"
        token.write_text("never-shown")
        variables = {
            "sts": {"AWS_WEB_IDENTITY_TOKEN_FILE": token, "AWS_ROLE_ARN": ROLE},
            "container": {
                "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{aws.url}/container",
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": token,
            },
            "instance": {"GRADSHARDING_INSTANCE_METADATA": "true"},
        }
        for name, value in variables[service].items():
            monkeypatch.setenv(name, str(value))

    return select


def process_profile(tmp_path, program):
    script = tmp_path / "issue.py"
    script.write_text(program)
    return f"[profile lab]\ncredential_process = {sys.executable} -S {script}\n"


def rejection(*arguments, **options):
    with pytest.raises(StoreRefused) as raised:
        ambient(*arguments, **options)
    assert raised.value.code == "NoCredentials"
    assert "never-shown" not in str(raised.value)
    return str(raised.value)


@pytest.mark.parametrize("missing", ["botocore", "minio"])
@pytest.mark.parametrize("service", ["sts", "container", "instance"])
def test_environment_role_is_fetched_and_refreshed(aws, select, monkeypatch, service, missing):
    select(service)
    monkeypatch.setitem(sys.modules, missing, None)
    provider = ambient(fresh=timedelta(0))
    assert provider.retrieve() == Credentials(f"{service}-1", "secret", "token", aws.expiration)
    assert credentials_for(provider, timedelta(hours=2)).access_key == f"{service}-2"
    assert aws.services() == {service}


@pytest.mark.parametrize("missing", ["botocore", "minio"])
@pytest.mark.parametrize("service", ["sts", "container", "instance"])
def test_denied_role_is_reported_without_secrets(aws, select, monkeypatch, service, missing):
    select(service)
    aws.status = 403
    monkeypatch.setattr(utils.ContainerMetadataFetcher, "SLEEP_TIME", 0)
    monkeypatch.setitem(sys.modules, missing, None)
    source = {"sts": "WEB_IDENTITY", "container": "CONTAINER", "instance": "instance"}[service]
    assert source in rejection()


def test_operator_role_needs_no_botocore(aws, monkeypatch):
    monkeypatch.setitem(sys.modules, "botocore", None)
    assert ambient(iam=True).retrieve().access_key == "instance-1"


def test_operator_that_falls_back_to_the_instance_role_advises_a_restart(aws):
    aws.status = 403
    assert "restart" in rejection(iam=True)


def test_profile_assumes_role(aws, configure):
    configure(f"{ASSUMED}external_id = partner\nregion = eu-north-1\n")
    assert ambient("lab").retrieve() == Credentials("sts-1", "secret", "token", aws.expiration)
    (request,) = aws.requests
    assert (request.parameters["RoleArn"], request.parameters["ExternalId"]) == (ROLE, "partner")
    assert "Credential=BASE/" in request.headers["authorization"]
    assert "/eu-north-1/sts/" in request.headers["authorization"]


def test_stored_keys_win_unless_they_are_the_role_source(configure, tmp_path):
    (tmp_path / "credentials").write_text("[lab]\naws_access_key_id=L\naws_secret_access_key=l\n")
    configure(ASSUMED)
    assert ambient("lab").retrieve().access_key == "L"
    configure(f"[profile lab]\nrole_arn = {ROLE}\nsource_profile = lab\n")
    assert ambient("lab").retrieve().access_key == "sts-1"


def test_sso_profile_uses_cached_login(aws, configure, tmp_path):
    configure(SSO)
    assert "aws sso login --profile lab" in rejection("lab")
    login = {"accessToken": "login", "expiresAt": f"{aws.expiration:%Y-%m-%dT%H:%M:%SZ}"}
    (tmp_path / f"{hashlib.sha1(b'work').hexdigest()}.json").write_text(json.dumps(login))
    assert ambient("lab").retrieve() == Credentials("sso-1", "secret", "token", aws.expiration)
    assert aws.requests[0].headers["x-amz-sso_bearer_token"] == "login"


def test_credential_process_without_expiration_runs_once(configure, monkeypatch, tmp_path):
    output = json.dumps({"Version": 1, "AccessKeyId": "P", "SecretAccessKey": "p"})
    runs = tmp_path / "runs"
    configure(process_profile(tmp_path, f"open({str(runs)!r}, 'a').write('x'); print({output!r})"))
    monkeypatch.setenv("AWS_PROFILE", "lab")
    assert ambient(fresh=timedelta(0)).retrieve() == Credentials("P", "p")
    assert runs.read_text() == "x"


@pytest.mark.parametrize(
    "program",
    [
        "raise SystemExit('never-shown')",
        "print('never-shown')",
        'print(\'{"Version": 1, "AccessKeyId": "", "SecretAccessKey": "never-shown"}\')',
    ],
)
def test_failing_credential_process_is_reported(configure, tmp_path, program):
    configure(process_profile(tmp_path, program))
    assert "credential_process of AWS profile 'lab'" in rejection("lab")


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (f"{ASSUMED}mfa_serial = arn:aws:iam::123456789012:mfa/me\n", "mfa_serial"),
        (f"[profile lab]\nrole_arn = {ROLE}\nsource_profile = absent\n", "absent"),
        (f"[profile lab]\nrole_arn = {ROLE}\nweb_identity_token_file = /no/token\n", "/no/token"),
    ],
)
def test_invalid_profile_is_reported(aws, configure, config, expected):
    configure(config)
    assert expected in rejection("lab")
    assert aws.requests == []


@pytest.mark.parametrize("config", [ASSUMED, SSO, "[profile lab]\ncredential_process = issue\n"])
def test_profile_without_botocore_names_the_package(configure, monkeypatch, config):
    configure(config)
    monkeypatch.setitem(sys.modules, "botocore", None)
    assert "pip install botocore" in rejection("lab")


@pytest.mark.parametrize("has_botocore", [True, False])
def test_login_profile_names_its_package(configure, monkeypatch, has_botocore):
    configure(f"[profile lab]\nlogin_session = {ROLE}\n")
    monkeypatch.setattr(botocore_credentials, "EC", None)
    if not has_botocore:
        monkeypatch.setitem(sys.modules, "botocore", None)
    assert "pip install 'botocore[crt]'" in rejection("lab")


def test_instance_metadata_is_opt_in(aws, configure, monkeypatch):
    rejection()
    configure(FROM_INSTANCE)
    assert "GRADSHARDING_INSTANCE_METADATA" in rejection("lab")
    configure(f"{ASSUMED}defaults_mode = auto\n")
    ambient("lab")
    assert aws.services() == {"sts"}

    configure(FROM_INSTANCE)
    monkeypatch.setenv("GRADSHARDING_INSTANCE_METADATA", "true")
    assert ambient("lab").retrieve().access_key == "sts-3"
    assert "Credential=instance-2/" in aws.requests[-1].headers["authorization"]


def test_disabled_metadata_overrides_opt_in(aws, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    rejection(iam=True)
    assert aws.requests == []


def test_named_profile_does_not_fall_back_to_a_role(aws, select):
    select("container")
    assert "'absent'" in rejection("absent", iam=True)
    assert aws.requests == []


def test_instance_metadata_is_not_proxied(aws, select, monkeypatch):
    select("instance")
    with IdentityServer() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        assert ambient().retrieve().access_key == "instance-1"
    assert proxy.requests == []


def test_sts_endpoint_of_services_section_is_used(aws, configure, monkeypatch):
    monkeypatch.delenv("AWS_ENDPOINT_URL_STS")
    monkeypatch.setenv("HTTPS_PROXY", aws.url)  # A request meant for AWS would end here.
    configure(f"{ASSUMED}services = own\n[services own]\nsts =\n  endpoint_url = {aws.url}/own\n")
    assert ambient("lab").retrieve().access_key == "own-1"


def test_ca_bundle_is_trusted_for_sts(configure, monkeypatch):
    pem = Path(__file__).parents[4] / "support/forward_proxy.pem"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    secure = IdentityServer()
    secure.socket = context.wrap_socket(secure.socket, server_side=True)
    configure(ASSUMED)
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"{secure.url.replace('http', 'https')}/sts")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(pem))
    with secure:
        assert ambient("lab").retrieve().access_key == "sts-1"


def test_denied_refresh_keeps_valid_credentials(aws, configure):
    configure(ASSUMED)
    provider = ambient("lab", fresh=timedelta(0))
    aws.status = 403
    assert credentials_for(provider, timedelta(hours=2)).access_key == "sts-1"
    assert len(aws.requests) == 2


def test_expired_credentials_are_rejected(aws, configure):
    configure(ASSUMED)
    aws.expiration = datetime.now(UTC) - timedelta(hours=1)
    assert "clock" in rejection("lab")


def test_store_outlives_its_first_token(aws, select, monkeypatch):
    select("container")
    monkeypatch.setitem(sys.modules, "botocore", None)  # It rejects a token that is born expired.
    later, aws.expiration = aws.expiration, datetime.now(UTC) - timedelta(seconds=1)
    store = Store.from_environment("http://store.test", "federation")
    expired, aws.expiration = aws.issued, later
    for _ in range(2):
        assert f"X-Amz-Credential=container-{expired + 1}%2F" in store.presigned("GET", "k")
