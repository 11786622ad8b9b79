"""Imitate a store that gives an upload another ID in each response, as Cloudflare R2 may."""

from itertools import count

from support.memory_store import MemoryBucket

_responses = count()


def _original(upload):
    return upload.partition("~")[0]


class AliasesUploads(MemoryBucket):
    def list_uploads(self, key):
        return [f"{upload}~{next(_responses)}" for upload in super().list_uploads(key)]

    def list_parts(self, key, upload):
        return super().list_parts(key, _original(upload))

    def abort_upload(self, key, upload):
        return super().abort_upload(key, _original(upload))


def aliasing(bucket):
    """Return a view of a memory bucket whose listings never repeat an ID."""
    return AliasesUploads(bucket.store, bucket.name)
