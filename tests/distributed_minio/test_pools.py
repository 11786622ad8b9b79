"""MinIO with a second server pool breaks conditional writes, and the messages say so."""

import pytest

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.preflight import preflight
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.errors import StoreUnsupported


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
    """Each write of the pointer fails by chance, so it takes some rounds until four do in a row."""
    study.init(1, "--members north,south --rounds 100")
    study.command("invite series.yaml --all --insecure").succeed()
    runner = study.command("run series.yaml")
    study.join("north")
    study.join("south")
    study.release(1)
    study.wait_until_training(2)  # the preflight has passed
    minio.add_pool()
    for number in range(2, 101):
        study.release(number)
    runner.wait_for("pointer is unchanged.*one server pool")
