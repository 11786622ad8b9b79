"""Start and reach the store of a trial, without reading or changing the user's AWS settings."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Protocol

from gradsharding._shared.store import Bucket
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._site.transport.connection.store import Store
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.trials.folder import TrialFolder, TrialRecord
from gradsharding._tools.trials.folder_store import open_folder_store
from gradsharding._tools.trials.job import BUCKET
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import GradsShardingError

_REGION = "us-east-1"


class TrialStore(Protocol):
    """The open store of a trial."""

    endpoint: str
    access_key: str
    secret_key: str

    def check(self) -> None:
        """Raise StoreError if the store has failed for good."""

    def freeing_space(self, file: SeriesFile) -> AbstractContextManager[None]:
        """Free the space of what the series' retention deletes during the block."""


@contextmanager
def start_store(
    folder: TrialFolder, record: TrialRecord | None, *, only_reads: bool = False
) -> Iterator[TrialStore]:
    """Open the store of a locked trial. Without a record, an empty one replaces any that exists.

    Raises:
        StoreError: The store cannot start, or has failed during the block.
    """
    # Any address serves for reading. The trial's own may be taken, such as by a running copy.
    endpoint = None if record is None or only_reads else record.endpoint
    opening: AbstractContextManager[TrialStore]
    if record is not None and record.has_server:
        from gradsharding._tools.trials.server_store import start_server

        opening = start_server(folder, endpoint)
    else:
        opening = open_folder_store(folder, endpoint, is_new=record is None, only_reads=only_reads)
    with opening as store:
        try:
            yield store
        except GradsShardingError:
            store.check()  # Its failure would be the cause.
            raise
        store.check()


def client_for(store: TrialStore) -> Store:
    """Open the trial's bucket for uploads and downloads."""
    return Store(store.endpoint, BUCKET, store.access_key, store.secret_key, region=_REGION)


def runtime_for(store: TrialStore, runtime: Runtime) -> Runtime:
    """Return a runtime whose buckets are in this store, whichever one a series names."""
    keys = static(store.access_key, store.secret_key)

    def open_buckets(spec: RoundSpec, *_ignored: str | None) -> tuple[Bucket, Bucket]:
        updates = S3Bucket.connect(store.endpoint, spec.updates.bucket, _REGION, keys)
        if spec.output.bucket == spec.updates.bucket:
            return updates, updates
        return updates, S3Bucket.connect(store.endpoint, spec.output.bucket, _REGION, keys)

    return replace(runtime, endpoint=store.endpoint, open_buckets=open_buckets)
