"""MinIO with a second server pool breaks conditional writes, and the messages say so."""

import pytest

from gradsharding.errors import StoreUnsupported
from gradsharding.store.credentials import static
from gradsharding.store.preflight import preflight
from gradsharding.store.s3.s3_bucket import S3Bucket


def test_checks_name_the_pools(minio, study):
    minio.add_pool()

    def probe_new_buckets():
        """A race has one winner by chance if all writes go to the same pool."""
        for _ in range(20):
            name = minio.store.federation().name
            keys = static(*minio.store.keys)
            preflight(S3Bucket.connect(minio.endpoint, name, "us-east-1", keys), "")

    with pytest.raises(StoreUnsupported, match="one server pool"):
        probe_new_buckets()
    doctor = study.command(f"doctor {minio.endpoint} --bucket {study.name}")
    doctor.wait_for("one server pool")
    assert doctor.child.wait(300) != 0


def test_series_names_a_pool_that_was_added(minio, study):
    study.init(1, "--members north,south --rounds 30")
    study.command("invite series.yaml --all").succeed()
    runner = study.command("run series.yaml")
    study.join("north")
    study.join("south")
    study.wait_until_training(1)
    minio.add_pool()
    for number in range(1, 31):
        study.release(number)
    runner.wait_for("one server pool")
