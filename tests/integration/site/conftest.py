import sys

import pytest
from support.client_fixtures import board, compressed

from gradsharding.client import RetryPolicy, Store

__all__ = ["board", "compressed"]

# These tests need the coordinator's packages, or simulate other systems on Linux.
LINUX_ONLY = ["flower_apps", "test_other_systems.py"]
collect_ignore = [] if sys.platform == "linux" else LINUX_ONLY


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
