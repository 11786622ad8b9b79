"""Start and reach the store of a trial, without reading or changing the user's AWS settings."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from gradsharding.api.spec import RoundSpec
from gradsharding.client.connection.store import Store
from gradsharding.errors import GradsShardingError, StoreRefused
from gradsharding.sdk.session.runtime import Runtime
from gradsharding.store import Bucket
from gradsharding.store.embedded import EmbeddedStore
from gradsharding.trials.folder import TrialFolder
from gradsharding.trials.job import BUCKET
from gradsharding.trials.store_damage import DamageCheck


@contextmanager
def start_store(folder: TrialFolder, port: int | None) -> Iterator[EmbeddedStore]:
    """Run the store on this port, or on any. Raises StoreError, also if damage ends the block."""
    with _start(folder, port) as store:
        try:
            yield store
        except GradsShardingError:
            if store.running:
                DamageCheck(folder, store).check()
            raise


def _start(folder: TrialFolder, port: int | None) -> EmbeddedStore:
    try:
        return EmbeddedStore.start(folder.store, port, saves_memory=True, durable=True)
    except StoreRefused as error:
        if error.code != "PortTaken" or port is None:
            raise
        raise StoreRefused(
            f"The store of {folder.path} needs its port {port} again, which is in use: stop the "
            "program that listens on it, or start another trial with --dir.",
            error.code,
        ) from None


def client_for(store: EmbeddedStore) -> Store:
    """Open the trial's bucket for uploads and downloads."""
    return Store(store.endpoint, BUCKET, store.access_key, store.secret_key, region=store.region)


def runtime_for(store: EmbeddedStore, runtime: Runtime) -> Runtime:
    """Return a runtime whose buckets are in this store, whichever one a series names."""

    def open_buckets(spec: RoundSpec, *_ignored: str | None) -> tuple[Bucket, Bucket]:
        updates = store.bucket(spec.updates.bucket)
        if spec.output.bucket == spec.updates.bucket:
            return updates, updates
        return updates, store.bucket(spec.output.bucket)

    return replace(runtime, endpoint=store.endpoint, open_buckets=open_buckets)
