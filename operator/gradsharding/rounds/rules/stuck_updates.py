"""Abort the sites' multipart uploads that are stuck, if a round lacks its quorum without them.

Sites of every release recover from an aborted upload: they send one PUT, start another upload, or
wait for the runner to issue one. Sites of this release rarely need the help.
"""

import logging
from math import inf

from gradsharding.abbreviation import and_more
from gradsharding.parallel import parallel_map
from gradsharding.rounds.collection.collected import Collected
from gradsharding.rounds.rules.context import Context
from gradsharding.rounds.rules.stuck_uploads import Suspects, describe_stuck, is_stuck
from gradsharding.store.bucket import may_have_stuck_uploads
from gradsharding.store.wire.error_mapping import WriteFailed
from gradsharding.update_key import update_key

_log = logging.getLogger("gradsharding.store.outages")  # the CLI displays this one

_AT_ONCE = 64
"""The test of a stuck upload takes a minute, most of it in the pauses that MinIO asks for."""

_MIN_PAUSE_SECONDS = 60.0
_MAX_PAUSE_SECONDS = 900.0
"""Healthy rounds wait for sites too, so the pause doubles after each test that finds nothing."""


class StuckUpdates:
    """Tests the uploads of the members that an overdue round awaits."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._suspects = Suspects(context.monotonic)
        self._pause = _MIN_PAUSE_SECONDS
        self._due = -inf

    def reset_backoff(self) -> None:
        """Make the next check test the uploads, because the store has had a fault."""
        self._pause = _MIN_PAUSE_SECONDS
        self._due = -inf

    def check(self, collected: Collected | None) -> None:
        """Raise WriteFailed if an upload is stuck, so that the deadline moves as in an outage.

        Raises StoreError if the uploads cannot be listed or aborted.
        """
        bucket = self._context.updates
        keys = self._awaited_keys(collected)
        if not keys or not may_have_stuck_uploads(bucket) or self._context.monotonic() < self._due:
            return
        found = parallel_map(self._stuck_uploads, keys, _AT_ONCE, name="upload-test")
        stuck = [upload for uploads in found for upload in uploads]
        for key, upload in self._suspects.update(stuck):
            bucket.abort_upload(key, upload)
            _log.warning("aborted the stuck upload of %s, so that its site starts over", key)
        if stuck:
            key, _ = stuck[0]
            cause = describe_stuck(bucket, key + and_more(len(stuck) - 1))
            raise WriteFailed(
                f"Sites cannot deliver, because {cause}. If that lasts, the round aborts such "
                "uploads, and their sites send the updates again."
            )
        self._due = self._context.monotonic() + self._pause
        self._pause = min(2 * self._pause, _MAX_PAUSE_SECONDS)

    def _awaited_keys(self, collected: Collected | None) -> list[str]:
        spec = self._context.spec
        if collected is None or collected.attendance is None:
            return []
        if len(collected.accepted) >= spec.least_updates:
            return []
        return [update_key(spec.updates.prefix, name) for name in collected.attendance.awaited]

    def _stuck_uploads(self, key: str) -> list[tuple[str, str]]:
        bucket = self._context.updates
        uploads = {upload for suspect, upload in self._suspects.since if suspect == key}
        # MinIO lists the drive of the server that responds, which may have missed the upload.
        uploads.update(bucket.list_uploads(key) or bucket.list_uploads(key))
        return [(key, upload) for upload in sorted(uploads) if is_stuck(bucket, key, upload)]
