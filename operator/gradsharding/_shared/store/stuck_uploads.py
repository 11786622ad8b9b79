"""Recognize a multipart upload that the store fails to write although new ones work.

A distributed MinIO never heals an unfinished upload. One that began while a server was down
therefore lacks its write quorum whenever another is down. An outage looks the same but must cost no
parts, so the evidence is a comparison with a new upload. That has the same key, because the key
selects MinIO's set of drives.
"""

from contextlib import suppress

from gradsharding._shared.store import Bucket
from gradsharding.errors import StoreError

PATIENCE_SECONDS = 60.0
"""How long an upload stays stuck before it is replaced. A restarting server is usually back sooner,
and during a rolling restart a replacement would get stuck too."""


def describe_stuck(bucket: Bucket, key: str) -> str:
    """Name the cause for a status message."""
    return (
        f"the store {bucket.origin} fails to write the multipart upload of {bucket.name}/{key} "
        "although new uploads work, as a distributed MinIO does if one server missed the upload's "
        "start and another is down"
    )


def check_new_upload(bucket: Bucket, key: str) -> None:
    """Raise StoreError unless a new upload of this key takes a part."""
    upload = bucket.create_upload(key)
    try:
        bucket.put_part(key, upload, 1, b"\0")
    finally:
        with suppress(StoreError):  # the key's uploads are swept when its round has ended
            bucket.abort_upload(key, upload)


def is_stuck(bucket: Bucket, key: str, upload: str) -> bool:
    """Return whether an upload lacks its quorum both before and after a new one has worked.

    A test that fails in any other way, as by a timeout or a rate limit, has found nothing.
    """
    with suppress(StoreError):
        if bucket.lacks_write_quorum(key, upload):
            check_new_upload(bucket, key)
            return bucket.lacks_write_quorum(key, upload)
    return False
