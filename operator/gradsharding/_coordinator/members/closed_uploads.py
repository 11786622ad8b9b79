"""Abort the multipart uploads of members that can no longer use them."""

from collections import deque
from collections.abc import Iterable

from gradsharding._coordinator.members.documents import Entry
from gradsharding._coordinator.members.grants import update_of
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec


class ClosedUploads:
    """Aborts the uploads of one series. Threads may handle different members at the same time."""

    def __init__(self, updates: Bucket) -> None:
        self._updates = updates
        self._completed = deque[frozenset[str]]()

    def note_completed(self, series: SeriesSpec, keys: frozenset[str]) -> None:
        """Record the updates of a model that arrived in parts, so that they cost no abort."""
        if keys not in self._completed:
            self._completed.append(keys)
        staleness = series.late_updates.max_staleness if series.late_updates else 0
        while len(self._completed) > staleness + 1:
            self._completed.popleft()

    def abort(self, series: SeriesSpec, entry: Entry, rounds: Iterable[int]) -> None:
        """Abort a member's uploads for these rounds. Raises StoreError."""
        for number in sorted(rounds):
            key = update_of(series, number, entry.member).key
            # MinIO lists the drive of the server that responds, which may have missed the upload.
            uploads = set(self._updates.list_uploads(key))
            if number in entry.uploads and not any(key in keys for keys in self._completed):
                uploads.add(entry.uploads[number])
            for upload in sorted(uploads):
                self._updates.abort_upload(key, upload)
