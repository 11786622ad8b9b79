"""Recognize a multipart upload that the store fails to write although new ones work.

A distributed MinIO never heals an unfinished upload. One that began while a server was down
therefore lacks its write quorum whenever another is down. An outage looks the same but must cost no
parts, so the evidence is a comparison with a new upload. That has the same key, because the key
selects MinIO's set of drives.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from gradsharding.errors import StoreError
from gradsharding.store import Bucket, Completion
from gradsharding.transfer_sizes import PORTABLE_PARTS

PATIENCE_SECONDS = 60.0
"""How long an upload stays stuck before it is replaced. A restarting server is usually back sooner,
and during a rolling restart a replacement would get stuck too."""

_UNKNOWN_PART = {PORTABLE_PARTS: "0" * 32}


def describe_stuck(bucket: Bucket, key: str) -> str:
    """Name the cause for a status message."""
    return (
        f"the store {bucket.origin} fails to write the multipart upload of {bucket.name}/{key} "
        "although new uploads work, as a distributed MinIO does if one server missed the upload's "
        "start and another is down"
    )


def check_new_upload(bucket: Bucket, key: str) -> None:
    """Raise StoreError unless a new upload of this key takes a part."""
    with _new_upload(bucket, key) as new:
        bucket.put_part(key, new, 1, b"\0")


def is_stuck(bucket: Bucket, key: str, upload: str) -> bool:
    """Return whether an upload fails both before and after a new one has worked."""
    with suppress(StoreError):
        if _try_writing(bucket, key, upload) is not Completion.UNCLEAR:
            return False
        if bucket.list_parts(key, upload) is None:  # Ceph RGW responds with 500 once it has ended
            return False
        with _new_upload(bucket, key) as new:
            # Stores respond differently without parts, and the old upload may have none.
            while_empty = _try_writing(bucket, key, new)
            bucket.put_part(key, new, 1, b"\0")
            with_part = _try_writing(bucket, key, new)
            if while_empty is Completion.UNCLEAR or with_part is not Completion.INVALID_PART:
                return False
        return _try_writing(bucket, key, upload) is Completion.UNCLEAR
    return False


def _try_writing(bucket: Bucket, key: str, upload: str) -> Completion:
    """Ask to complete an upload with a part that it lacks, which changes nothing.

    MinIO checks the write quorum first. A test part could overwrite a real one, and Ceph RGW
    rejects a Complete that omits a stored part.
    """
    return bucket.complete_replacing(key, upload, _UNKNOWN_PART)


@contextmanager
def _new_upload(bucket: Bucket, key: str) -> Iterator[str]:
    upload = bucket.create_upload(key)
    try:
        yield upload
    finally:
        with suppress(StoreError):  # the key's uploads are swept when its round has ended
            bucket.abort_upload(key, upload)


class Suspects:
    """The uploads that were stuck in every test since some time, by key and ID."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.since: dict[tuple[str, str], float] = {}

    def update(self, stuck: list[tuple[str, str]]) -> list[tuple[str, str]]:
        """Record the uploads that are stuck now, and return those that are due for replacement."""
        now = self._monotonic()
        self.since = {upload: self.since.get(upload, now) for upload in stuck}
        return [upload for upload, since in self.since.items() if now - since >= PATIENCE_SECONDS]
