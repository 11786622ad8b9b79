import sys

import pytest

from gradsharding.client import RetryPolicy, Store

# The simulation of other systems runs only on Linux.
collect_ignore = [] if sys.platform == "linux" else ["test_other_systems.py"]


@pytest.fixture(autouse=True)
def _no_ca_bundle(monkeypatch):
    """These stores use plain HTTP, and each client would otherwise load the host's CA bundle."""
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)


@pytest.fixture
def embedded(seaweedfs):
    """A bucket of the real S3 server, and a client of it."""
    return seaweedfs.create_bucket("clients"), Store(
        seaweedfs.endpoint,
        "clients",
        seaweedfs.access_key,
        seaweedfs.secret_key,
        retry_policy=RetryPolicy(tries=3, pause=0.01),
    )


@pytest.fixture
def compressed(tmp_path):
    """Start a compressed series in a memory store. Starting another deletes the earlier one."""
    from support.memory_store import MemoryStore
    from support.stepped_series import SteppedSeries

    with MemoryStore() as store:
        bucket = store.bucket("federation")

        def start(**options):
            bucket.delete([info.key for info in bucket.list("")])
            return SteppedSeries(bucket, tmp_path, **options)

        yield start
