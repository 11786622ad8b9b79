"""Series on a MinIO with TLS. Only ``make tls-minio`` collects these tests."""

import os
from contextlib import ExitStack

import pytest

if "TLS_MINIO_TORCH" not in os.environ:
    collect_ignore_glob = ["*.py"]


@pytest.fixture
def start(tmp_path):
    """Start a server with these options of ``TlsMinio``. Returns it, and a study that trusts it."""
    from support.gated_study import GatedStudy
    from support.tls_minio import TlsMinio

    with ExitStack() as stack:

        def start(**options):
            minio = stack.enter_context(TlsMinio(tmp_path / "minio", **options))
            study = GatedStudy(stack, tmp_path, minio.store)
            study.variables["AWS_CA_BUNDLE"] = str(minio.bundle)
            return minio, study

        yield start
