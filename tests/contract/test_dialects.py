"""The store contract where Ceph RGW and Cloudflare R2 differ from AWS S3."""

import uuid
from contextlib import ExitStack

import pytest
import urllib3
from support.strict_s3 import AWS, CEPH, R2, Profile, StrictStore
from support.strict_s3.ceph import IgnoreCondition, add_request_id

from gradsharding._shared.store import Completion
from gradsharding._shared.store.checks import FACTS, Bench, Result, examine
from gradsharding._shared.store.preflight import preflight
from gradsharding.cli.ui.outages import showing_outages
from gradsharding.errors import StoreUnsupported

UPLOAD_CHECKS = ("complete-once", "complete-again", "abort", "uploads-listed")
VERSIONED_CEPH = Profile("versioned-ceph", lambda: [*CEPH.rules(), IgnoreCondition("PutObject")])
FIXED_CEPH = Profile("fixed-ceph", lambda: [add_request_id])
UNTHROTTLED_R2 = Profile("unthrottled-r2", lambda: R2.rules()[:-1])


@pytest.fixture
def connect(seaweedfs):
    """Return a function that opens a front with a profile, and a new bucket behind it."""
    with ExitStack() as stack:

        def open_bucket(profile):
            front = stack.enter_context(StrictStore(seaweedfs, profile))
            name = f"dialect-{uuid.uuid4().hex[:8]}"
            bucket = front.create_bucket(name)
            stack.callback(front.remove_bucket, name)
            return front, bucket

        yield open_bucket


def failures(bucket, names):
    with urllib3.PoolManager(retries=False, timeout=30) as web:
        bench = Bench(bucket, "doctor/", web, None, bucket)
        findings = examine(bench, facts=[fact for fact in FACTS if fact.name in names])
    return {one.fact.name: one for one in findings if one.result is not Result.HOLDS}


def test_ceph_fails_only_an_optional_check(connect):
    front, bucket = connect(CEPH)
    failed = failures(bucket, UPLOAD_CHECKS)
    assert list(failed) == ["complete-once"]
    assert not failed["complete-once"].prevents
    responses = {(request.operation, request.code) for request in front.requests}
    assert {("ListParts", "NoSuchKey"), ("CompleteMultipartUpload", "InternalError")} <= responses


def test_r2_may_abort_an_upload_whose_condition_fails(connect):
    _, bucket = connect(UNTHROTTLED_R2)
    assert failures(bucket, UPLOAD_CHECKS) == {}
    upload = bucket.create_upload("key")
    etags = {1: bucket.put_part("key", upload, 1, b"ours")}
    bucket.put("key", b"foreign")
    assert bucket.complete_upload("key", upload, etags) is Completion.KEY_EXISTS
    assert bucket.list_parts("key", upload) is None
    assert bucket.list_uploads("key") == []


@pytest.mark.parametrize(
    ("profile", "probes", "warnings"), [(CEPH, 1, 1), (FIXED_CEPH, 1, 0), (AWS, 0, 0)], ids=str
)
def test_preflight_warns_once_if_ceph_completes_over_an_object(
    connect, capsys, profile, probes, warnings
):
    front, bucket = connect(profile)
    with showing_outages():
        preflight(bucket, "round/")
        preflight(bucket, "round/")
    assert capsys.readouterr().err.count("CompleteMultipartUpload") == warnings
    operations = [request.operation for request in front.requests]
    assert operations.count("CreateMultipartUpload") == probes
    assert list(bucket.list("")) == []


def test_versioned_ceph_bucket_is_rejected_with_the_fix(connect):
    _, bucket = connect(VERSIONED_CEPH)
    with pytest.raises(StoreUnsupported, match="versioning"):
        preflight(bucket, "round/")
    assert "versioning" in failures(bucket, ["conditional-write"])["conditional-write"].mend
