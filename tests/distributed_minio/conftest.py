"""Series on four MinIO servers that fail. Only ``make distributed-minio`` collects these tests."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

if "DISTRIBUTED_MINIO_ADDRESS" not in os.environ:
    collect_ignore_glob = ["*.py"]


@pytest.fixture
def minio(tmp_path):
    from support.distributed_minio import DistributedMinio

    with ExitStack() as stack:
        minio = DistributedMinio(stack, tmp_path / "minio", os.environ["DISTRIBUTED_MINIO_ADDRESS"])
        # An upload that began on three drives would be stuck in an outage that should not harm it.
        minio.await_all_drives()
        yield minio


@pytest.fixture
def study(minio, tmp_path):
    from support.gated_study import GatedStudy

    checkout = Path(os.environ["DISTRIBUTED_MINIO_CHECKOUT"])
    with ExitStack() as stack:
        yield GatedStudy(stack, tmp_path, minio.store, checkout)
