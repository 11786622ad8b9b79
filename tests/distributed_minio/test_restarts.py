"""``run`` and its sites outlast restarts of MinIO's servers, and still notice a real deletion."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

from gradsharding.errors import StoreUnreachable
from gradsharding.store.credentials import static
from gradsharding.store.s3.s3_bucket import S3Bucket

ROUNDS = 8


def start_series(study, rounds):
    series = study.init(1, f"--members north,south --rounds {rounds}")
    pointer = series["spec"]["pointer"]["key"]
    endpoint = f"--endpoint {study.federation.endpoint}"
    study.command("invite series.yaml north").succeed()
    runner = study.command("run series.yaml")
    study.join("north")
    study.join("south", f"s3://{study.name}/{pointer} {endpoint} --client south")
    study.wait_until_training(1)
    return runner


def connect(study):
    store = study.federation.store
    return S3Bucket.connect(study.federation.endpoint, study.name, "us-east-1", static(*store.keys))


def test_series_runs_through_rolling_restarts(minio, study):
    runner = start_series(study, ROUNDS)
    for number in range(1, ROUNDS + 1):
        study.wait_until_training(number)
        server = 1 + number % 4
        minio.stop(server)
        study.release(number)
        minio.start(server)

    runner.succeed()
    for name, site in study.sites.items():
        site.succeed()
        assert study.trained_rounds(name) == list(range(1, ROUNDS + 1))
        assert not site.has_printed("was deleted")


def test_restarts_never_reject_a_deletion_or_hide_an_object(minio, study):
    bucket = connect(study)
    is_over = Event()

    def use_bucket():
        completed = 0
        while not is_over.is_set():
            try:
                bucket.put("kept", b"x")
                assert bucket.get("kept") == b"x"
                bucket.put("deleted", b"x")
                bucket.delete(["deleted"])
            except StoreUnreachable:  # every runner waits for the store then
                continue
            completed += 1
        return completed

    with ThreadPoolExecutor(1) as pool:
        usage = pool.submit(use_bucket)
        try:
            for _ in range(3):
                minio.restart_in_turn()
        finally:
            is_over.set()
    assert usage.result() > 0


def test_deleted_bucket_ends_the_sites(study):
    start_series(study, 2).stop()
    study.federation.remove()
    study.release(1)
    for site in study.sites.values():
        site.wait_for("NoSuchBucket")
    assert study.sites["south"].child.wait(60) == 4
