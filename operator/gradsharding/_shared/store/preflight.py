"""Check that exactly one of several concurrent conditional PUTs succeeds, as the protocol requires.

Some stores check the condition and write in separate steps. They respond with 412 to sequential
writers, but let two concurrent writers succeed. Ceph RGW has two further gaps: it may ignore the
condition in a versioned bucket, and on CompleteMultipartUpload. MinIO with several server pools
may send concurrent writes to different pools, where each succeeds.
"""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Barrier
from typing import TYPE_CHECKING

from gradsharding._shared.store import Completion
from gradsharding._shared.store.endpoint import is_aws
from gradsharding._shared.store.logs import preflight_log
from gradsharding.errors import StoreError, StoreUnreachable, StoreUnsupported

if TYPE_CHECKING:
    from gradsharding._shared.store import Bucket

WRITERS = 8

CEPH_VERSIONING_FIX = "use a bucket in which versioning was never enabled"

MINIO_POOLS = (
    "If the store is MinIO, it must have only one server pool, because conditional writes fail "
    "with several: move the bucket to a deployment with one"
)

_proven: set[tuple[str, str]] = set()
"""Origins and buckets that passed in this process. It needs no lock: a second probe is harmless."""


def race(bucket: Bucket, key: str, writers: int) -> list[bytes]:
    """Send concurrent conditional PUTs of one unused key, each with its own body.

    Cloudflare R2 accepts one write per second and key, so some writers may use up their retries
    on 429. Such a writer won if the stored object has its body, and lost otherwise.

    Returns:
        The bodies of the writers that won.

    Raises:
        StoreUnreachable: Too few responses arrived to show that the store enforces the condition.
    """
    start = Barrier(writers)
    errors: dict[bytes, StoreUnreachable] = {}

    def write(body: bytes) -> bool:
        start.wait()
        try:
            return bucket.put_new(key, body)
        except StoreUnreachable as error:
            errors[body] = error
            return False

    bodies = [b"%d" % number for number in range(writers)]
    with ThreadPoolExecutor(writers) as pool:
        winners = [body for body, won in zip(bodies, pool.map(write, bodies), strict=True) if won]
    if not errors:
        return winners
    if not winners:
        raise next(iter(errors.values()))
    stored = bucket.get(key)
    if stored is not None and stored in errors:
        winners.append(stored)
    # No writer was rejected, so nothing shows yet that the condition is enforced.
    if len(errors) == writers - 1 and bucket.put_new(key, b"late"):
        winners.append(b"late")
    return winners


def preflight(bucket: Bucket, prefix: str) -> None:
    """Send 8 concurrent conditional PUTs of a new key, then delete it. Runs once per bucket.

    AWS S3 documents this guarantee and bills each request, so it gets a single PUT, which tests the
    write and delete permissions. Only Ceph RGW is also checked for a conditional Complete.

    Raises:
        StoreUnsupported: The number of successful PUTs is not one.
        StoreUnreachable: Too few responses arrived to decide.
    """
    store = (bucket.origin, bucket.name)
    if store in _proven:
        return
    key = f"{prefix}probe-{uuid.uuid4().hex}"
    writers = 1 if is_aws(bucket.origin) else WRITERS
    try:
        wins = len(race(bucket, key, writers))
        is_ceph = getattr(bucket, "is_ceph", False)  # only an S3Bucket can tell
        if is_ceph and wins == 1:
            _warn_if_complete_overwrites(bucket, key)
    finally:
        bucket.delete([key])
    if is_ceph and wins == writers:
        raise StoreUnsupported(
            f"The store {bucket.origin} ignores 'If-None-Match: *' on PUT in bucket "
            f"{bucket.name!r}, as Ceph does in a versioned bucket, but rounds need it: "
            f"{CEPH_VERSIONING_FIX}."
        )
    if wins != 1:
        raise StoreUnsupported(
            f"The store {bucket.origin} accepted {wins} of {writers} concurrent conditional PUTs "
            f"of one key in bucket {bucket.name!r}, but rounds need exactly one to succeed: "
            "upgrade it, or use a store with atomic 'If-None-Match: *' (AWS S3, or "
            f"SeaweedFS 4.47 or later). {MINIO_POOLS}."
        )
    _proven.add(store)


def _warn_if_complete_overwrites(bucket: Bucket, key: str) -> None:
    """Complete an upload over an existing key. Rounds run after any result, even an error."""
    with suppress(StoreError):
        upload = bucket.create_upload(key)
        try:
            etag = bucket.put_part(key, upload, 1, b"probe")
            if etag and bucket.complete_upload(key, upload, {1: etag}) is Completion.COMPLETED:
                preflight_log.warning(
                    "The store %s ignores If-None-Match on CompleteMultipartUpload, so a round "
                    "can overwrite an object that another program writes to an output key at the "
                    "last moment. Let only rounds write those keys in bucket %r, or upgrade Ceph "
                    "to 20.2.1 or later.",
                    bucket.origin,
                    bucket.name,
                )
        finally:
            bucket.abort_upload(key, upload)
