"""The documented policy, and the checks that detect its absence, on a real MinIO.

Set MINIO_ENDPOINT to a disposable server, and the AWS_* keys to those of its root user.
"""

import json
import os
import uuid
from pathlib import Path

import pytest
from e2e.kind.minio.add_user import add_user
from support.e2e.federation import Store
from support.member_scenario import series_spec
from support.strict_s3 import LENIENT, StrictS3

from gradsharding import sdk
from gradsharding._shared.store.checks import FACTS, Result, examine
from gradsharding._tools.session.connections import CheckTarget, open_bench

POLICY = Path(__file__).parents[2] / "docs/policies/minio.json"
ENDPOINT = os.environ.get("MINIO_ENDPOINT")
SHIELDS = [fact for fact in FACTS if fact.name in ("urls-copy-nothing", "minio-policy")]

pytestmark = pytest.mark.skipif(not ENDPOINT, reason="needs MINIO_ENDPOINT")


@pytest.fixture
def federation():
    root_keys = (os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
    made = Store(ENDPOINT, root_keys, "us-east-1").federation()
    yield made
    made.remove()


@pytest.fixture
def sign_as_user(federation, monkeypatch, tmp_path):
    def sign_as_user(without=None):
        policy = json.loads(POLICY.read_text())
        policy["Statement"] = [rule for rule in policy["Statement"] if rule["Sid"] != without]
        file = tmp_path / "policy.json"
        file.write_text(json.dumps(policy))
        keys = ("gradsharding-contract", uuid.uuid4().hex)
        add_user(ENDPOINT, federation.store.keys, keys, file, federation.name)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys[0])
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys[1])

    return sign_as_user


def failures(federation, facts):
    bench = open_bench(CheckTarget(ENDPOINT, "us-east-1", federation.name, "doctor/"), None)
    findings = examine(bench, facts=facts)
    return {found.fact.name: found.saw for found in findings if found.result is Result.BROKEN}


def test_policy_passes_every_check(federation, sign_as_user):
    sign_as_user()
    assert failures(federation, FACTS) == {}


def test_root_user_fails_both_checks(federation):
    assert set(failures(federation, SHIELDS)) == {"urls-copy-nothing", "minio-policy"}


@pytest.fixture
def on_loopback():
    """MinIO at an address where plain HTTP is allowed, so that only its policy decides."""
    with StrictS3(ENDPOINT, LENIENT) as front:
        yield front.endpoint


def test_sites_get_urls_only_with_the_policy_or_on_request(federation, sign_as_user, on_loopback):
    spec = series_spec(federation.name, {"endpoint": on_loopback}, ["north", "south"], 1)
    series = federation.manifest("study") | {"kind": "AggregationSeries", "spec": spec}
    for issue in (lambda: sdk.invite(series, "north"), lambda: sdk.issue_urls(series, ["north"])):
        with pytest.raises(sdk.UsageError, match="minio-policy"):
            issue()
    assert list(federation.bucket.list("")) == []

    sdk.invite(series, "south", insecure=True)
    assert sdk.invite(series, "south", replace=True).replaced == 1
    sign_as_user()
    assert sdk.invite(series, "north").warnings == ()
    assert list(sdk.issue_urls(series, ["north"]).sets) == ["north"]


@pytest.mark.parametrize(
    ("statement", "check", "named"),
    [
        ("DenyCopies", "urls-copy-nothing", "x-amz-copy-source"),
        ("DenyUnsignedTrailers", "minio-policy", "trailer is 200"),
        ("DenyArchiveExtraction", "minio-policy", "extract is 200"),
    ],
)
def test_missing_statement_is_detected(federation, sign_as_user, statement, check, named):
    sign_as_user(without=statement)
    failed = failures(federation, SHIELDS)
    assert set(failed) == {check}
    assert named in failed[check]
