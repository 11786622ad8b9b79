"""``run`` and its sites on a store with a private CA, a region, encryption and a quota."""

import os

import pytest
from minio.commonconfig import ENABLED, Filter
from minio.error import S3Error
from minio.lifecycleconfig import LifecycleConfig, NoncurrentVersionExpiration
from minio.lifecycleconfig import Rule as LifecycleRule
from minio.sseconfig import Rule, SSEConfig
from minio.versioningconfig import VersioningConfig
from support.authority import Authority
from support.gated_study import MIB

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.client import RetryPolicy
from gradsharding.errors import StoreUnreachable

pytestmark = pytest.mark.timeout(900)

_SITE = """
import pathlib, time
import torch
from gradsharding.training import Site
model = torch.nn.ParameterDict({"w": torch.zeros(256, 1024)})
with Site(model, "west.json", state_dir="west") as site:
    for round in site.rounds():
        with open("west.trained", "a") as trained:
            print(round.number, file=trained)
        model["w"].data += 0.01
        while not pathlib.Path(f"west.gate-{round.number}").exists():
            time.sleep(0.05)
        site.submit(num_examples=10)
"""


def begin(study, rounds, members="north,south"):
    """Start ``run``, north with an invitation, and south with the store's keys."""
    series = study.init(1, f"--members {members} --rounds {rounds}")
    study.command("invite series.yaml --all --insecure").succeed()
    runner = study.command("run series.yaml")
    pointer = f"s3://{study.name}/{series['spec']['pointer']['key']}"
    study.join("north")
    study.join("south", f"{pointer} --endpoint {study.federation.endpoint} --client south")
    return runner


def assert_finishes(study, runner, rounds):
    """Every site has trained each round once, and the last model has the updates of all."""
    for number in range(1, rounds + 1):
        study.release(number)
    runner.succeed()
    for name, site in study.sites.items():
        site.succeed()
        assert study.trained_rounds(name) == list(range(1, rounds + 1))
    assert not runner.has_printed("skipped|overwritten")


def test_series_outlasts_an_expiry_and_a_default_certificate(start):
    minio, study = start()
    runner = begin(study, 2, "north,south,west")
    study.train("west", _SITE, os.environ["TLS_MINIO_TORCH"])
    faults = [(minio.authority, -1, "expired"), (Authority("ingress"), 1, "self-signed")]
    for number, (authority, days, reason) in enumerate(faults, start=1):
        study.wait_until_training(number)
        minio.show(authority, days)
        study.release(number)
        for process in (runner, *study.sites.values()):
            process.wait_for(rf"certificate\s+is\s+not\s+trusted:[^)]*{reason}")
        minio.show(minio.authority)
    assert_finishes(study, runner, 2)


def test_wrong_ca_fails_at_once(start):
    minio, study = start()
    study.init(1, "--members north,south --rounds 1")
    study.command("invite series.yaml --all --insecure").succeed()
    minio.bundle.write_text(Authority("other").pem)
    for process in (study.command("run series.yaml"), study.join("north")):
        assert process.child.wait(120) == 4
        assert process.has_printed("AWS_CA_BUNDLE")


def test_ca_is_rotated_within_a_round(start):
    minio, study = start()
    runner = begin(study, 2)
    study.wait_until_training(1)
    new = Authority("new root")
    minio.bundle.write_text(minio.authority.pem + new.pem)
    minio.show(new)
    assert_finishes(study, runner, 2)


def test_region_encryption_and_an_intermediate_ca_need_no_settings(start):
    root = Authority("root")
    minio, study = start(region="eu-hospital-1", authority=Authority("issuing", root))
    minio.store.minio.set_bucket_encryption(study.name, SSEConfig(Rule.new_sse_s3_rule()))
    assert_finishes(study, begin(study, 1), 1)

    minio.show(Authority("sibling", root))
    repeated = study.command("run series.yaml")
    assert repeated.child.wait(120) == 4
    assert repeated.has_printed("not trusted")


@pytest.mark.parametrize(("kind", "restarts"), [("updates", False), ("rounds", True)])
def test_retention_frees_a_bucket_that_is_over_its_quota(start, kind, restarts):
    minio, study = start()
    client = minio.store.minio
    runner = begin(study, 5, "north,south --keep-updates all")
    for number in (1, 2, 3, 4):
        study.release(number)
    study.wait_until_training(5)

    def is_full():
        try:
            client._put_object(study.name, "probe", b"x", None)
        except S3Error as error:
            return error.code == "XMinioAdminBucketQuotaExceeded"
        return False

    # Four rounds have stored 13 MiB. Either retention leaves at most 9, and round 5 adds 3.
    minio.admin.bucket_quota_set(study.name, 25 * MIB // 2)
    runner.wait_until(is_full)
    study.release(5)
    study.sites["north"].wait_for("store is full")
    if restarts:
        runner.stop()
        runner = study.command("run series.yaml")
        runner.wait_for("store is full")
    series = study.load()
    series["spec"]["retention"] = {kind: 2}
    study.save(series)

    assert_finishes(study, runner, 5)
    keys = [stored.object_name for stored in client.list_objects(study.name, recursive=True)]
    assert [key for key in keys if key.startswith("training/1/updates/")] == []
    assert any(key.startswith("training/1/") and key.endswith("pruned.json") for key in keys)


def test_versioned_bucket_gets_one_warning_with_a_rule_that_matches(start):
    minio, study = start()
    client = minio.store.minio
    client.set_bucket_versioning(study.name, VersioningConfig(ENABLED))
    runner = begin(study, 3, "north,south --keep-updates 1")
    assert_finishes(study, runner, 3)
    assert runner.output.count("is versioned") == 1
    assert runner.has_printed("the prefix 'training/'")

    expiration = NoncurrentVersionExpiration(noncurrent_days=7)
    options = {
        "rule_filter": Filter(prefix="training/"),
        "noncurrent_version_expiration": expiration,
    }
    client.set_bucket_lifecycle(study.name, LifecycleConfig([LifecycleRule(ENABLED, **options)]))

    def will_expire(key):
        versions = client.list_objects(study.name, key, include_version=True)
        stored = next(version for version in versions if not version.is_delete_marker)
        found = client.stat_object(study.name, key, version_id=stored.version_id)
        return "x-amz-expiration" in found.metadata

    assert will_expire("training/1/updates/north.safetensors")
    assert not will_expire("training/1/model.safetensors")


def test_object_does_not_look_overwritten_while_its_key_is_unavailable(start):
    minio, study = start()
    minio.store.minio.set_bucket_encryption(study.name, SSEConfig(Rule.new_sse_s3_rule()))
    settings = minio.store.region, static(*minio.store.keys), minio.authority.pem
    policy = RetryPolicy(tries=2, pause=0.01)
    bucket = S3Bucket.connect(minio.endpoint, study.name, *settings, retry_policy=policy)
    bucket.put("update", b"body")
    etag = bucket.etag("update")

    key = minio.environment["MINIO_KMS_SECRET_KEY"]
    minio.environment["MINIO_KMS_SECRET_KEY"] = "test:" + "A" * 43 + "="
    minio.show(minio.authority)
    with pytest.raises(StoreUnreachable, match="encrypted ETag"):
        bucket.stat("update")
    with pytest.raises(StoreUnreachable, match="encrypted ETag"):
        bucket.read("update", 0, 4, etag)

    minio.environment["MINIO_KMS_SECRET_KEY"] = key
    minio.show(minio.authority)
    assert bucket.read("update", 0, 4, etag) == b"body"
