"""The documented policy, and the checks that detect its absence, on a real MinIO.

Set MINIO_ENDPOINT to a disposable server, and the AWS_* keys to those of its root user.
"""

import json
import os
import socket
import uuid
from contextlib import closing
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import numpy as np
import pytest
import safetensors.numpy
from e2e.kind.minio.add_user import add_user
from support.e2e.federation import Store
from support.header_filter import header_filter
from support.kubernetes_mock import NAMESPACE, SERIES
from support.member_scenario import MODEL, POINTER, series_spec
from support.operator_series import Training
from support.operators import World
from support.strict_s3 import LENIENT, StrictS3

from gradsharding import sdk
from gradsharding._shared.store.checks import FACTS, Result, examine
from gradsharding._shared.store.checks.shielding import check_shielding
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._tools.session.connections import CheckTarget, open_bench
from gradsharding.errors import ResourceError
from gradsharding.kube.invitations.shielding import INSECURE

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
    def sign_as_user(without=None, name="gradsharding-contract"):
        policy = json.loads(POLICY.read_text())
        policy["Statement"] = [rule for rule in policy["Statement"] if rule["Sid"] != without]
        file = tmp_path / "policy.json"
        file.write_text(json.dumps(policy))
        keys = (name, uuid.uuid4().hex)
        add_user(ENDPOINT, federation.store.keys, keys, file, federation.name)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys[0])
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys[1])
        return keys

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


COPY, EXTRACTION = "x-amz-copy-source", "x-amz-meta-snowball-auto-extract"


def study(federation, **store):
    spec = series_spec(federation.name, store, ["north", "south"], 1)
    return federation.manifest("study") | {"kind": "AggregationSeries", "spec": spec}


@pytest.mark.parametrize(
    ("statement", "header"), [("DenyCopies", COPY), ("DenyArchiveExtraction", EXTRACTION)]
)
def test_the_address_of_the_sites_decides(federation, sign_as_user, on_loopback, statement, header):
    sign_as_user(without=statement)
    with header_filter(ENDPOINT, header) as proxy:
        exposed = study(federation, endpoint=proxy, publicEndpoint=on_loopback)
        with pytest.raises(sdk.UsageError, match="not shielded"):
            sdk.invite(exposed, "north")
        with pytest.raises(sdk.UsageError, match="not shielded"):
            sdk.issue_urls(exposed, ["north"])
        shielded = study(federation, endpoint=on_loopback, publicEndpoint=proxy)
        assert sdk.invite(shielded, "north").warnings == ()
        assert list(sdk.issue_urls(shielded, ["north"]).sets) == ["north"]


def test_own_address_decides_if_that_of_the_sites_is_out_of_reach(
    federation, sign_as_user, on_loopback
):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        public = f"http://127.0.0.1:{closed.getsockname()[1]}"
        series = study(federation, endpoint=on_loopback, publicEndpoint=public)
        with pytest.raises(sdk.UsageError, match="not shielded"):
            sdk.invite(series, "north")
        sign_as_user()
        assert sdk.invite(series, "north").warnings == ()


def signer(federation):
    """Return the access key in the URLs of north."""
    [info] = federation.bucket.list(f"{POINTER}.access/north/")
    url = json.loads(federation.bucket.get(info.key))["url"]
    return parse_qs(urlsplit(url).query)["X-Amz-Credential"][0].partition("/")[0]


def deliver(federation):
    """Store the model and the updates, so that a runner needs no site."""
    body = safetensors.numpy.save({"w": np.ones(4, np.float32)}, {"num_examples": "1"})
    federation.bucket.put(MODEL.format(round=0), body)
    for name in ("north", "south"):
        federation.bucket.put(f"sites/1/updates/{name}.safetensors", body)


@pytest.mark.parametrize("remedy", ["safe keys", "insecure"])
def test_run_does_not_sign_as_root(federation, sign_as_user, on_loopback, monkeypatch, remedy):
    deliver(federation)
    series = study(federation, endpoint=on_loopback)
    inviter, _ = sign_as_user()
    sdk.invite(series, "north")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", federation.store.keys[0])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", federation.store.keys[1])
    with pytest.raises(ResourceError, match="urls-copy-nothing"):
        sdk.run_series(series)
    assert signer(federation) == inviter

    if remedy == "insecure":  # which also covers a later rotation
        sdk.invite(series, "north", insecure=True)
    runner, _ = sign_as_user("DenyCopies" if remedy == "insecure" else None, "gradsharding-runner")
    sdk.run_series(series)
    assert signer(federation) == runner


def test_run_with_other_keys_must_reach_the_proxy(federation, sign_as_user, on_loopback):
    deliver(federation)
    with header_filter(ENDPOINT, COPY) as proxy, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        unreachable = f"http://127.0.0.1:{closed.getsockname()[1]}"
        series = study(federation, endpoint=on_loopback, publicEndpoint=proxy)
        sign_as_user("DenyCopies")
        sdk.invite(series, "north")
        runner, _ = sign_as_user("DenyCopies", "gradsharding-runner")
        with pytest.raises(ResourceError, match=r"store\.publicEndpoint"):
            sdk.run_series(study(federation, endpoint=on_loopback, publicEndpoint=unreachable))
        sdk.run_series(series)
    assert signer(federation) == runner


@pytest.mark.parametrize("remedy", ["safe keys", "annotation"])
def test_operator_does_not_sign_as_root(
    federation, sign_as_user, on_loopback, monkeypatch, tmp_path, remedy
):
    def connect(_spec, name, keys, _ca, _check_host):
        return S3Bucket.connect(on_loopback, name, "us-east-1", keys, None)

    def use(keys):
        world.secret("store", accessKey=keys[0], secretKey=keys[1])

    deliver(federation)
    series = study(federation, endpoint="http://store.svc:9000", credentialsSecretName="store")
    series["spec"]["suspend"] = True
    series["metadata"] = {"name": "study"}
    inviter, _ = sign_as_user()
    sdk.invite(study(federation, endpoint=on_loopback), "north")
    with closing(World(monkeypatch, tmp_path)) as world:
        use(federation.store.keys)
        world.cluster.create(SERIES, NAMESPACE, series)
        world.operator(wiring={"bucket": connect, "check_shielding": check_shielding})
        training = Training(world)
        assert INSECURE in training.until("StoreUnsupported", "study")["message"]
        assert signer(federation) == inviter

        if remedy == "annotation":
            keys = federation.store.keys
            patch = {"metadata": {"annotations": {INSECURE: "true"}}}
            world.cluster.patch(SERIES, NAMESPACE, "study", patch)
        else:
            keys = sign_as_user(name="gradsharding-runner")
            use(keys)
        training.until("Suspended", "study")
        assert signer(federation) == keys[0]
