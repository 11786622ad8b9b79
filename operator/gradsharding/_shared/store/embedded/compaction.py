"""Give the space of deleted objects back to the file system.

SeaweedFS appends to volume files, and by itself rewrites them only after many minutes. It rewrites
one volume at a time, which stays readable while the bucket's other volumes take the writes. A kill
loses nothing: the copy is synced and marked as complete before it replaces the volume, and the next
start either finishes that replacement or discards the copy.
"""

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from gradsharding._shared.store.embedded import supervisor

_log = logging.getLogger(__name__)

_INTERVAL_SECONDS = 15.0

_BUSY_SHARE = 0.5
"""The deleted share from which a volume in use is rewritten. It never copies more than it frees."""

_FINAL_SHARE = 0.05

_DELETION_SECONDS = 1.5
"""The server passes deletions on to its volumes in batches, a little over a second apart."""

_TIMEOUT_SECONDS = 300.0
_POLL_SECONDS = 0.1


class Compaction:
    """Compacts a store through its ``shell``. A failure costs only space, so it is logged."""

    def __init__(
        self, server: subprocess.Popen[bytes], shell: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self._server = server
        self._shell = shell
        self._environment = environment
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
        script = f"lock; volume.vacuum -garbageThreshold={deleted_share}; unlock"
        piped = ["/bin/sh", "-c", 'echo "$0" | "$@"', script, *self._shell]
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        # The shell would wait forever for a server that has exited, so it needs the supervisor too.
        with subprocess.Popen(  # noqa: S603
            [sys.executable, "-I", supervisor.__file__, "", *piped],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=self._environment,
            start_new_session=True,
        ) as shell:
            while self._server.poll() is None and time.monotonic() < deadline:
                with suppress(subprocess.TimeoutExpired):
                    shell.wait(_POLL_SECONDS)
                    break
        if shell.returncode:
            _log.info("the embedded store was not compacted")
