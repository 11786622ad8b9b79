"""Imitate a distributed MinIO, which never heals an upload that one of its servers has missed."""

from gradsharding._shared.store import Completion
from gradsharding._shared.store.wire.error_mapping import NoWriteQuorum


class LostQuorum:
    """Makes a memory bucket fail the writes of ``stuck`` uploads, and in an outage those of all.

    Uploads in ``unlisted`` are missing from listings. Reads and aborts always work.
    """

    def __init__(self, bucket):
        self.stuck = set()
        self.unlisted = set()
        self.is_outage = False
        self._uploads = bucket.store.content(bucket.name).uploads
        self._put_part = bucket.put_part
        self._list_uploads = bucket.list_uploads
        bucket.put_part = self._write_part
        bucket.list_uploads = self._list
        bucket.lacks_write_quorum = lambda _key, upload: self.fails(upload)
        bucket.store.on_complete = self._complete

    def strand_open_uploads(self):
        self.stuck |= self._uploads.keys()

    def fails(self, upload):
        return self.is_outage or (upload in self.stuck and upload in self._uploads)

    def _write_part(self, key, upload, number, body):
        if self.fails(upload):
            raise NoWriteQuorum("SlowDownWrite")
        return self._put_part(key, upload, number, body)

    def _complete(self, _key, upload):
        return Completion.UNCLEAR if self.fails(upload) else None

    def _list(self, key):
        return [upload for upload in self._list_uploads(key) if upload not in self.unlisted]
