"""Tell a trial's store that has lost data from one that is only busy.

Both respond with ``InternalError``, which the runner and the sites would wait out. Only the
server's log says that an object's data is missing.
"""

import re
from datetime import datetime

from gradsharding._shared.store.embedded import EmbeddedStore
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import BUCKET
from gradsharding.errors import StoreUnreachable

_LOST_DATA = re.compile(
    rf"failed to stream {BUCKET}/(\S+) from volume servers: .*(?:not found|Internal Server Error)"
)
"""The first ending means a gap in a volume's index, and the second one in the volume itself."""


class DamageCheck:
    """Follows the log of a running store."""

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
