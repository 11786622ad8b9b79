"""The benchmarks' store, which generates a round's inputs and checks its outputs."""

from contextlib import contextmanager

import support.real_models  # noqa: F401 - makes the benchmark packages importable

# isort: split
from harness.generating.server import serving
from harness.generating.store import GeneratingStore
from harness.generating.workload import Workload

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

__all__ = ["Workload", "generating_bucket"]


@contextmanager
def generating_bucket(workload):
    """Serve a workload, and yield the store and the product's client for its bucket."""
    store = GeneratingStore(workload.inputs, workload.outputs)
    with serving(store) as endpoint:
        yield store, S3Bucket.connect(endpoint, "generated", "us-east-1", static("any", "keys"))
