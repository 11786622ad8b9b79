"""``run`` and its sites outlast restarts of MinIO's servers, and still notice a real deletion."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import chain
from threading import Event

from support.access_world import large
from support.distributed_minio import SERVERS

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.last_wait import LastWait
from gradsharding.client import Store
from gradsharding.errors import StoreUnreachable

ROUNDS = 8
POINTER = "latest.json"


def start_series(study, rounds):
    series = study.init(1, f"--members north,south --rounds {rounds}")
    pointer = series["spec"]["pointer"]["key"]
    endpoint = f"--endpoint {study.federation.endpoint}"
    study.command("invite series.yaml north --insecure").succeed()
    runner = study.command("run series.yaml")
    study.join("north")
    study.join("south", f"s3://{study.name}/{pointer} {endpoint} --client south")
    study.wait_until_training(1)
    return runner


def connect(study, endpoint):
    keys = static(*study.federation.store.keys)
    return S3Bucket.connect(endpoint, study.name, "us-east-1", keys)


def repeat_during_restarts(minio, *operations):
    """Repeat each operation in its own thread. Only an outage, which every caller retries, is fine."""
    is_over = Event()

    def repeat(operation):
        completed = 0
        while not is_over.wait(0.05):
            with suppress(StoreUnreachable):
                operation()
                completed += 1
        return completed

    with ThreadPoolExecutor(len(operations)) as pool:
        counts = pool.map(repeat, operations)
        try:
            for _ in range(2):
                minio.restart_in_turn(pause_seconds=1)
        finally:
            is_over.set()
    assert all(counts)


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


def test_restarts_never_reject_a_deletion(minio, study):
    bucket = connect(study, minio.endpoint)
    repeat_during_restarts(minio, lambda: bucket.delete(["a", "b"]))


def test_restarts_never_hide_the_pointer(minio, study):
    """A server misses an object that is being overwritten, so the readers bypass nginx."""
    writer = connect(study, minio.endpoint)
    write = partial(writer.put, POINTER, large(1).to_json())
    write()

    def readers_at(server):
        endpoint = minio.endpoint_of(server)
        store = Store(endpoint, study.name, *minio.store.keys)
        site = SeriesAccess(store, POINTER, "north", LastWait())
        coordinator = connect(study, endpoint)

        def read_as_site():
            assert site.read_pointer() is not None

        def read_as_coordinator():
            assert coordinator.get(POINTER) is not None

        read_as_site()
        read_as_coordinator()
        return read_as_site, read_as_coordinator

    readers = chain.from_iterable(map(readers_at, SERVERS))
    repeat_during_restarts(minio, write, *readers)


def test_deleted_bucket_ends_the_sites(study):
    start_series(study, 2).stop()
    study.federation.remove()
    study.release(1)
    for site in study.sites.values():
        site.wait_for("NoSuchBucket")
    assert study.sites["south"].child.wait(60) == 4
