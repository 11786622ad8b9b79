"""Run the embedded store of a trial that release 0.11.0 or an earlier one has started."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from urllib.parse import urlsplit

from gradsharding._shared.store.embedded import EmbeddedStore
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import BUCKET
from gradsharding.errors import StoreRefused, StoreUnreachable

_LOST_DATA = re.compile(
    rf"failed to stream {BUCKET}/(\S+) from volume servers: .*(?:not found|Internal Server Error)"
)
"""The first ending means a gap in a volume's index, and the second one in the volume itself."""


class DamageCheck:
    """Tells a running store that has lost data from one that is only busy.

    Both respond with ``InternalError``, which the runner and the sites would wait out. Only the
    server's log says that an object's data is missing.
    """

    def __init__(self, folder: TrialFolder, store: EmbeddedStore) -> None:
        self._folder = folder
        self._store = store
        self._scanned = 0

    def check(self) -> None:
        """Raise StoreUnreachable if a read has failed because the data was lost before this run."""
        for key in self._newly_unreadable():
            if self._is_from_earlier_run(key):
                raise StoreUnreachable(
                    f"The store in {self._folder.store} is damaged: it lists {key!r}, but cannot read "
                    "its data, as after a power failure or an incomplete copy. Restore "
                    f"{self._folder.path} from a backup, or start another trial with --dir or "
                    "--overwrite."
                ) from None

    def _newly_unreadable(self) -> list[str]:
        try:
            with self._folder.store_log.open("rb") as file:
                file.seek(self._scanned)
                lines, _, _ = file.read().rpartition(b"\n")
        except FileNotFoundError:  # deleting a log must not end a trial
            return []
        self._scanned += len(lines)
        return sorted(set(_LOST_DATA.findall(lines.decode(errors="replace"))))

    def _is_from_earlier_run(self, key: str) -> bool:
        """A sound store can log the same error if the object is replaced or deleted during a read."""
        stored = self._store.bucket(BUCKET).stat(key)
        if stored is None:
            return False
        written_at = datetime.fromisoformat(stored.last_modified).timestamp()
        return written_at < int(self._store.started_at)  # the store rounds its times down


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
