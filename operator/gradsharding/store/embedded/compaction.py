"""Give the space of deleted objects back to the file system.

SeaweedFS appends to volume files, and by itself rewrites them only after many minutes. It rewrites
one volume at a time, which stays readable while the bucket's other volumes take the writes. A kill
loses nothing: the copy is synced and marked as complete before it replaces the volume, and the next
start either finishes that replacement or discards the copy.
"""

import logging
import threading
import time
from collections.abc import Callable

import urllib3
from urllib3.exceptions import HTTPError

_log = logging.getLogger(__name__)

_INTERVAL_SECONDS = 15.0

_BUSY_SHARE = 0.5
"""The deleted share from which a volume in use is rewritten. It never copies more than it frees."""

_FINAL_SHARE = 0.05

_DELETION_SECONDS = 1.5
"""The server passes deletions on to its volumes in batches, a little over a second apart."""

_TIMEOUT_SECONDS = 300.0


class Compaction:
    """Compacts the store whose master has this URL. A failure costs only space, so it is logged."""

    def __init__(self, master: str) -> None:
        self._master = master
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(
        self,
        interval_seconds: float = _INTERVAL_SECONDS,
        is_needed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Compact in a thread whenever ``is_needed`` says so, until ``finish`` or ``stop``."""
        self._thread = threading.Thread(
            target=self._repeat, args=(interval_seconds, is_needed), name="compaction", daemon=True
        )
        self._thread.start()

    def finish(self) -> None:
        """Free nearly all deleted space, once nothing uses the store any more."""
        self.stop()  # the server ignores a request while it is working on another
        time.sleep(_DELETION_SECONDS)
        self._compact(_FINAL_SHARE)

    def stop(self) -> None:
        """End the thread. This waits for a running request, unless the server has exited."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def _repeat(self, interval_seconds: float, is_needed: Callable[[], bool]) -> None:
        while not self._stopping.wait(interval_seconds):
            if is_needed():
                self._compact(_BUSY_SHARE)

    def _compact(self, deleted_share: float) -> None:
        url = f"{self._master}/vol/vacuum?garbageThreshold={deleted_share}"
        try:
            with urllib3.PoolManager(retries=False, timeout=_TIMEOUT_SECONDS) as pool:
                status = pool.request("GET", url).status
        except HTTPError as error:
            _log.info("the embedded store was not compacted: %s", error)
            return
        if status != 200:
            _log.warning("the embedded store was not compacted: HTTP %d", status)
