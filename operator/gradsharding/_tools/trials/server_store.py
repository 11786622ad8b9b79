"""Run the embedded store of a trial that release 0.11.0 or an earlier one has started."""

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

from gradsharding._shared.store.embedded import EmbeddedStore
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.store_damage import DamageCheck
from gradsharding.errors import StoreRefused, StoreUnreachable


class ServerStore:
    """A ``TrialStore`` that is a running server."""

    def __init__(self, folder: TrialFolder, server: EmbeddedStore) -> None:
        self.endpoint = server.endpoint
        self.access_key = server.access_key
        self.secret_key = server.secret_key
        self._folder = folder
        self._server = server
        self._damage = DamageCheck(folder, server)

    def check(self) -> None:
        """Raise StoreUnreachable if the server has exited, or has lost data."""
        if not self._server.running:
            log = self._folder.store_log
            raise StoreUnreachable(f"The trial's store exited unexpectedly. See {log}.")
        self._damage.check()

    @contextmanager
    def freeing_space(self, file: SeriesFile) -> Iterator[None]:
        """Compact the server's volumes. After an error, stopping the server ends this."""
        compaction = self._server.compaction
        had_retention = file.series.retention is not None

        def is_needed() -> bool:
            # An edit may add retention at any time, and one that removes it leaves its deletions.
            return had_retention or file.series.retention is not None

        compaction.start(is_needed=is_needed)
        yield
        # The runner may have applied an edit that has not settled here yet.
        if is_needed() or not file.is_settled:
            compaction.finish()
        compaction.stop()


@contextmanager
def start_server(folder: TrialFolder, endpoint: str | None) -> Iterator[ServerStore]:
    """Run the server at this endpoint, or on any port. Raises StoreError."""
    port = None if endpoint is None else urlsplit(endpoint).port
    try:
        server = EmbeddedStore.start(folder.store, port, saves_memory=True, durable=True)
    except StoreRefused as error:
        if error.code != "PortTaken" or port is None:
            raise
        raise StoreRefused(
            f"The store of {folder.path} needs its port {port} again, which is in use: stop the "
            "program that listens on it, or start another trial with --dir.",
            error.code,
        ) from None
    with server:
        yield ServerStore(folder, server)
