"""Commands take the endpoint and temporary credentials from the AWS configuration."""

import json
import sys
import uuid
from datetime import UTC, datetime, timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.aws_identity import clear_aws_environment
from support.round_kit import manifest

from gradsharding._tools.session.connections import open_buckets
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.api.spec import parse_round
from gradsharding.client import Store
from gradsharding.flower_nvflare.place import Place


@pytest.fixture(autouse=True)
def aws_files(monkeypatch, tmp_path):
    clear_aws_environment(monkeypatch, tmp_path)


@pytest.fixture
def static_keys(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "A")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "a")


@pytest.fixture
def bucket(seaweedfs):
    return seaweedfs.create_bucket(f"configured-{uuid.uuid4().hex[:8]}")


@pytest.fixture
def profile(seaweedfs, monkeypatch, tmp_path):
    """Write the profile ``lab``: the store's endpoint, and a process whose credentials last two hours."""
    expiration = datetime.now(UTC) + timedelta(hours=2)
    issued = {
        "Version": 1,
        "AccessKeyId": seaweedfs.access_key,
        "SecretAccessKey": seaweedfs.secret_key,
        "Expiration": expiration.isoformat(),
    }
    script = tmp_path / "issue.py"
    script.write_text(f"print({json.dumps(issued)!r})")
    (tmp_path / "config").write_text(
        f"[profile lab]\nendpoint_url = {seaweedfs.endpoint}\n"
        f"credential_process = {sys.executable} -S {script}\n"
    )
    monkeypatch.setenv("HTTPS_PROXY", seaweedfs.endpoint)  # A request meant for AWS would end here.
    return expiration


def without_endpoint(bucket_name):
    document = manifest()
    spec = document["spec"]
    spec["store"] = {}
    spec["updates"] |= {"bucket": bucket_name, "prefix": "updates/"}
    spec["output"] = {"bucket": bucket_name, "key": "model.safetensors"}
    return document


def test_every_command_uses_the_profile(seaweedfs, bucket, profile, command, tmp_path):
    file, update, model = (tmp_path / name for name in ("round.json", "u.safetensors", "model"))
    file.write_text(json.dumps(without_endpoint(bucket.name)))
    safetensors.numpy.save_file({"w": np.ones(8)}, update, metadata={"num_examples": "1"})
    for arguments in (
        *(("upload", update, f"s3://{bucket.name}/updates/{name}.safetensors") for name in "abc"),
        ("plan", file),
        ("run", file, "--no-wait"),
        ("verify", file),
        ("report", file),
        ("doctor", file),
        ("download", f"s3://{bucket.name}/model.safetensors", model),
        ("upload-urls", file, "a", "--json"),
    ):
        status, out, err = command(*map(str, arguments), "--profile", "lab")
        assert status == 0, (arguments, err)
    assert json.loads(out)["urls"]["a"].startswith(f"{seaweedfs.endpoint}/{bucket.name}/")
    assert "warning" not in err
    assert safetensors.numpy.load_file(model)["w"].tolist() == [1] * 8
    # The configured endpoint is not part of the round's identity.
    digest = parse_round(without_endpoint(bucket.name)).digest()
    assert digest.encode() in bucket.get("model.safetensors.manifest.json")


def test_resource_and_option_override_configured_endpoint(static_keys, monkeypatch):
    def origin(store, option=None):
        document = without_endpoint("federation")
        document["spec"]["store"] = store
        return open_buckets(parse_round(document), None, option)[0].origin

    assert origin({}) == "https://federation.s3.us-east-1.amazonaws.com"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://configured")
    assert origin({}) == "http://configured"
    assert origin({"endpoint": "http://resource"}) == "http://resource"
    assert origin({"endpoint": "http://resource"}, "http://option") == "http://option"


def test_framework_place_uses_configured_endpoint(static_keys, monkeypatch):
    def url(endpoint):
        return Place(endpoint, "federation").open().presigned("GET", "k").partition("?")[0]

    assert url(None) == "https://federation.s3.us-east-1.amazonaws.com/k"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://configured")
    assert url(None) == "http://configured/federation/k"
    assert url("http://given") == "http://given/federation/k"


def test_upload_urls_warns_once_when_credentials_expire_first(bucket, profile, command):
    target = f"s3://{bucket.name}/updates/"
    status, out, err = command(
        "upload-urls", target, "a", "b", "--hours", "3", "--profile", "lab", "--json"
    )
    assert (status, set(json.loads(out)["urls"])) == (0, {"a", "b"})
    assert err.count("warning") == 1
    assert f"{profile:%Y-%m-%d %H:%M} UTC" in err


@pytest.mark.parametrize(("token", "hours", "warnings"), [("t", 2, 1), ("t", 1, 0), (None, 99, 0)])
def test_issuer_warns_about_token_of_unknown_expiration(token, hours, warnings, caplog):
    store = Store("http://store.test", "federation", "A", "a", token)
    Issuer(store, timedelta(hours=hours)).issue("a", UrlRequest([], []))
    assert caplog.text.count("temporary credentials") == warnings
