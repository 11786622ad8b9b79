"""Compatibility checks for the store behavior that rounds and clients depend on.

``gradsharding doctor`` runs them on a user's store, and the contract tests on the supported stores.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TYPE_CHECKING

from gradsharding._shared.store.checks import minio_policy, objects, uploads, urls
from gradsharding._shared.store.checks.bench import (
    Bench,
    Broken,
    Exposed,
    Fact,
    Inconclusive,
    Untried,
)
from gradsharding._shared.store.clock import SKEW_FIX
from gradsharding._shared.store.preflight import CEPH_VERSIONING_FIX
from gradsharding.errors import StoreError, StoreUnreachable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

__all__ = ["FACTS", "Bench", "Broken", "Fact", "Finding", "Result", "Untried", "examine"]

_ATTEMPTS = 3

_UPGRADE = (
    "upgrade the store, or use AWS S3, SeaweedFS 4.47 or later, or MinIO with one server pool"
)
_OTHER_STORE = f"repeat the check without any gateway; if it still fails, {_UPGRADE}"
_HEADERS = f"make proxies forward all headers and cache nothing; without a proxy, {_UPGRADE}"
_UNVERSIONED = f"on Ceph, {CEPH_VERSIONING_FIX}; otherwise"
_ONE_POOL = "if MinIO has several server pools, use one;"
_CONSISTENT = "bypass caches and lagging replicas, so that one node serves each bucket"
_REACH = "check that presigned URLs reach the store through every proxy"
_MINIO_USER = "sign as a user other than root, with the policy docs/policies/minio.json"

FACTS: tuple[Fact, ...] = (
    Fact("read-after-write", "A read returns the latest write immediately.",
         _CONSISTENT, objects.read_after_write),
    Fact("listing", "A new object is listed immediately, with its size and ETag.",
         _CONSISTENT, objects.listing_matches_head),
    Fact("pages", "A paginated listing returns every object.", _OTHER_STORE, objects.pages),
    Fact("odd-keys", "Keys with spaces, punctuation and non-ASCII characters are preserved.",
         "make proxies forward paths and queries without decoding them or merging slashes",
         objects.odd_keys),
    Fact("removal", "DeleteObjects deletes several objects and ignores missing ones.",
         _OTHER_STORE, objects.removal),
    Fact("etag", "Different content has a different ETag.",
         _OTHER_STORE, objects.etag_follows_content),
    Fact("ranges", "A range read returns exactly the requested bytes, and none beyond the end.",
         _HEADERS, objects.ranges),
    Fact("pinned-read", "A read with If-Match fails if the object was overwritten.",
         _HEADERS, objects.pinned_reads),
    Fact("conditional-write", "A PUT with If-None-Match writes only if the key does not exist.",
         f"{_ONE_POOL} {_UNVERSIONED} {_HEADERS}", objects.first_write_wins),
    Fact("one-winner", "Exactly one of several concurrent conditional PUTs succeeds.",
         f"{_ONE_POOL} {_UNVERSIONED} {_OTHER_STORE}", objects.one_write_wins_at_once),
    Fact("urls", "A presigned URL supports Range and If-Match.", _HEADERS, urls.pinned_ranges),
    Fact("urls-expire", "An expired presigned URL is rejected.",
         "correct the store's clock, and disable caching in proxies", urls.expired_url_is_rejected),
    Fact("urls-do-one-thing", "A presigned URL permits only the request that was signed.",
         "disable anonymous access to the bucket", urls.url_permits_one_request),
    Fact("urls-copy-nothing", "A presigned PUT URL cannot be used to copy another object.",
         f"on MinIO, {_MINIO_USER}; otherwise add a proxy that rejects requests with "
         "x-amz-copy-source, or use a store that rejects unsigned headers, such as AWS S3 or "
         "SeaweedFS 4.47 or later",
         urls.url_cannot_copy,
         without="a compromised client or function with such a URL can read every object that the "
         "signing credentials can read"),
    Fact("minio-policy",
         "If the store is MinIO, it denies uploads with unsigned trailers or archives to extract.",
         f"{_MINIO_USER}; a MinIO from before February 2026, such as that of January 2025, may also "
         "need a proxy that responds with 403 to the header X-Amz-Meta-Snowball-Auto-Extract",
         minio_policy.risky_uploads_are_denied,
         without="anyone who has seen a presigned URL can overwrite every object that the signing "
         "credentials can write"),
    Fact("parts", "Parts become one object when the upload is completed, and not earlier.",
         _OTHER_STORE, uploads.parts_are_joined),
    Fact("parts-listed", "ListParts returns every part.",
         _OTHER_STORE, uploads.many_parts_are_listed),
    Fact("parts-checked", "An intact part passes the ETag check by which reducers detect corruption.",
         "make proxies forward the body and the ETag and x-amz-server-side-encryption headers "
         "unchanged",
         uploads.etag_confirms_part),
    Fact("parts-unequal", "The parts of one upload may differ in size.",
         "use one float dtype and select all tensors in rounds with optimizer state, or use "
         "another store",
         uploads.unequal_parts_are_joined,
         without="a round fails with PartsRejected unless its model allows equal parts"),
    Fact("parts-unknown", "CompleteMultipartUpload rejects a missing part or a wrong ETag.",
         _OTHER_STORE, uploads.unknown_parts_are_rejected),
    Fact("parts-small", "CompleteMultipartUpload rejects a small part other than the last.",
         _OTHER_STORE, uploads.small_parts_are_rejected),
    Fact("parts-by-etag", "The ETag selects the content of a part that was uploaded twice.",
         _OTHER_STORE, uploads.etag_chooses_the_body),
    Fact("parts-twice", "Uploading the same part twice is idempotent.",
         _OTHER_STORE, uploads.same_part_twice),
    Fact("complete-once", "CompleteMultipartUpload with If-None-Match keeps an existing object.",
         f"{_ONE_POOL} on Ceph, upgrade to 20.2.1 or later; otherwise {_HEADERS}",
         uploads.taken_key_is_kept,
         without="a round or a multipart upload can overwrite an object that another writer "
         "stores under the same key at the last moment"),
    Fact("complete-again", "Repeating CompleteMultipartUpload leaves the object unchanged.",
         _OTHER_STORE, uploads.completed_twice),
    Fact("abort", "An aborted upload accepts no parts and cannot be completed.",
         _OTHER_STORE, uploads.aborted_is_gone),
    Fact("uploads-listed", "ListMultipartUploads returns exactly the unfinished uploads of a key.",
         _OTHER_STORE, uploads.uploads_of_one_key),
    Fact("conditional-overwrite", "A PUT with If-Match replaces only the object with that ETag.",
         f"{_ONE_POOL} otherwise {_HEADERS}", objects.overwrites_what_was_read,
         without="a paused operator may announce an old round to the sites, until the active one "
         "corrects it; if the store rejects every such PUT, a series cannot announce rounds"),
    Fact("metadata", "User metadata of an object is preserved.",
         "make proxies forward x-amz-meta-* headers, or store num_examples in each update file",
         objects.metadata_is_kept,
         without="updates cannot carry their weight as object metadata, which .npy files require"),
    Fact("etag-is-md5", "The ETag of a single PUT is the MD5 of its body.",
         "use an https endpoint, or encrypt the bucket with SSE-S3 instead of SSE-KMS",
         objects.etag_is_md5,
         without="uploads to presigned URLs rely on TLS for integrity, and clients check a model "
         "without a manifest by its length alone"),
    Fact("signed-checksum", "A body that does not match its signed Content-MD5 is rejected.",
         _HEADERS, objects.signed_checksum_is_enforced,
         without="writes with credentials rely on TLS for integrity"),
    Fact("clock", "The store's clock is within a minute of this machine's.",
         SKEW_FIX, urls.clocks_agree,
         without="sites misjudge the deadlines of a series that this machine runs"),
    Fact("versions", "An overwritten or deleted version can still be read.",
         _OTHER_STORE, objects.versions,
         without="an update that is overwritten during a round is excluded"),
)  # fmt: skip


class Result(StrEnum):
    """The result of a check: passed, failed or skipped."""

    HOLDS = "Holds"
    BROKEN = "Broken"
    UNTRIED = "Untried"


@dataclass(frozen=True, slots=True)
class Finding:
    """The outcome of one check.

    Attributes:
        fact: The check.
        result: Whether it passed, failed or was skipped.
        saw: What the store did, or why the check was skipped.
        mend: The suggested fix. Empty if ``saw`` is an error message that already includes one.
        is_exposed: Whether the store was seen to let one site reach the objects of another.
    """

    fact: Fact
    result: Result
    saw: str = ""
    mend: str = ""
    is_exposed: bool = False

    @property
    def prevents(self) -> bool:
        """Whether a required check failed, so that rounds cannot run on this store."""
        return self.result is Result.BROKEN and not self.fact.without


def examine(
    bench: Bench,
    tell: Callable[[Finding], object] = lambda _finding: None,
    facts: Sequence[Fact] = FACTS,
) -> list[Finding]:
    """Run checks in order, each in its own folder, which is emptied afterwards.

    Args:
        bench: The bucket and folder to use.
        tell: Callback receiving each finding as soon as it is known.
        facts: The checks to run.

    Returns:
        One finding per check.

    Raises:
        StoreError: The folder cannot be listed, so the credentials, bucket, region or endpoint are
            wrong and no check can run.
    """
    bench.keys()
    findings: list[Finding] = []
    for fact in facts:
        folder = replace(bench, prefix=f"{bench.prefix}{fact.name}/", begun=[])
        try:
            finding = _run_check(fact, folder)
        except BaseException:  # clean up after an interrupt too
            with suppress(StoreError):
                folder.tidy()
            raise
        try:
            folder.tidy()
        except StoreError as error:
            if finding.result is Result.HOLDS:
                finding = Finding(fact, Result.BROKEN, str(error))
        findings.append(finding)
        tell(finding)
    return findings


def _check(fact: Fact, bench: Bench) -> None:
    """Run a check, restarting it in an empty folder after a transient failure."""
    for failures in range(1, _ATTEMPTS):
        with suppress(Inconclusive):
            return fact.check(bench)
        bench.tidy()
        bench.retry_policy.wait(failures)
    return fact.check(bench)


def _run_check(fact: Fact, bench: Bench) -> Finding:
    import urllib3

    try:
        _check(fact, bench)
    except Untried as error:
        return Finding(fact, Result.UNTRIED, str(error))
    except Broken as error:
        mend = error.mend or fact.mend
        return Finding(fact, Result.BROKEN, str(error), mend, isinstance(error, Exposed))
    except urllib3.exceptions.HTTPError:
        return Finding(fact, Result.BROKEN, "a request to a presigned URL got no response", _REACH)
    except StoreError as error:
        if isinstance(error, StoreUnreachable):
            bench.keys()  # raises if the store is down, so that an outage is reported once
        return Finding(fact, Result.BROKEN, str(error))
    return Finding(fact, Result.HOLDS)
