"""Upload an object in parts, resuming an interrupted upload of the same content.

With SSE-KMS the ETag of a part is not its MD5, and a part cannot be read back. An interrupted upload
can then reuse only the parts recorded in its ``PartJournal``. A missing or unwritable journal is no
error: the parts are sent again.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES, joined_etag
from gradsharding._shared.store.wire.error_mapping import NoWriteQuorum
from gradsharding._shared.store.wire.gateway_limits import (
    METHOD_STATUSES,
    PostIntercepted,
    TimeLimitExceeded,
)
from gradsharding._shared.transfer_sizes import PART_BYTES, part_size
from gradsharding._site.transport.connection import operations
from gradsharding._site.transport.connection.operations import (
    NEEDS_NEW_UPLOAD,
    IgnoreDenied,
    UploadLost,
)
from gradsharding._site.transport.connection.parallel import run_all
from gradsharding._site.transport.objects.stuck import STUCK, QuorumRetries
from gradsharding.errors import StoreError, StoreRefused, StoreUnreachable, UpdateError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from gradsharding._site.transport.objects.time_limit import TimeLimitRetries
    from gradsharding._site.transport.objects.writing import Writer

_MAX_AGE_SECONDS = 30 * 24 * 3600


class MultipartUpload:
    """One multipart upload. ``issued`` is the ID of the upload that a URL file provides."""

    def __init__(self, writer: Writer, issued: str | None, retries: TimeLimitRetries) -> None:
        self._to = writer.destination
        self._writer = writer
        self._issued = issued
        self._retries = retries
        self._store = self._to.store
        self._key = self._to.key
        self._spans = self._to.content.parts(self._to.part_bytes)
        self._is_ceph = False
        self._unfinished: str | None = None

    def run(self, *, resume: bool) -> str:
        """Send the missing parts, complete the upload and return the object's ETag.

        Args:
            resume: Look for an interrupted upload of this content before creating one.

        Raises:
            UploadLost: The store requires a new upload, or this one is stuck.
            PostIntercepted: A gateway did not let the upload start or complete.
            TimeLimitExceeded: Parts break, and hardly any is stored or one has no attempt left.
            UpdateError: The content changed during the upload.
            StoreError: The key holds other content, or a request failed.
        """
        upload, etags = self._open(resume=resume)
        journal = self._journal(upload)
        try:
            etag = self._finish(upload, etags, journal)
        except BaseException as error:
            code = error.code if isinstance(error, StoreRefused) else ""
            is_lost = code in NEEDS_NEW_UPLOAD or code == STUCK
            is_over = is_lost or code == "KeyExists"
            # Keep the parts only if a later call can resume from them.
            if is_over or self._to.metadata or isinstance(error, UpdateError):
                self._abort(upload, journal, until=inf if is_over else 0.0)
            else:
                self._unfinished = upload
            if is_lost:
                raise UploadLost(str(error), code) from None
            raise
        journal.remove()
        return etag

    def discard(self) -> None:
        """Delete the parts that a failed ``run`` has kept for resuming."""
        if self._unfinished is not None:
            self._abort(self._unfinished, self._journal(self._unfinished), until=0.0)

    def _open(self, *, resume: bool) -> tuple[str, dict[int, str]]:
        """Return the upload to use, and the ETags of its parts that hold this content."""
        if self._issued is not None:
            return self._issued, self._reusable(self._issued)
        # An upload's metadata is fixed at creation and cannot be queried, so it is never resumed.
        found = self._find_interrupted() if resume and not self._to.metadata else None
        if found is not None:
            return found
        with _posting():
            return operations.begin_upload(self._store, self._key, self._to.stored_metadata), {}

    def _find_interrupted(self) -> tuple[str, dict[int, str]] | None:
        with IgnoreDenied():
            for upload in operations.list_uploads(self._store, self._key):
                with suppress(UploadLost):
                    if etags := self._reusable(upload):
                        return upload, etags
        return None

    def _reusable(self, upload: str) -> dict[int, str]:
        """Select the parts known to hold this content, by their ETag or by the journal."""
        journal = self._journal(upload)
        reusable: dict[int, str] = {}
        doubtful = set()  # SeaweedFS lists every version of a part that was sent more than once
        stored = operations.list_parts(self._store, self._key, upload)
        own_part_bytes = self._to.part_bytes
        self._cut(self._earlier_part_bytes(stored, journal) or own_part_bytes)
        if upload == self._issued:
            self._cover(stored, journal)
        recognized_bytes = 0
        for number, etag, md5 in self._with_own_md5s(stored):
            recorded = journal.md5_of(number, etag)
            if md5 == (recorded or etag):
                if number not in reusable:
                    start, end = self._spans[number]
                    recognized_bytes += end - start
                    self._writer.report_recognized(recognized_bytes)
                reusable[number] = etag
            elif self._issued is None and (recorded or journal.is_empty):
                # The upload has other content, and its writer may still be running. An unrecorded
                # part of a journaled upload was merely in flight at the interruption.
                self._cut(own_part_bytes)
                return {}
            else:
                doubtful.add(number)
        return {number: etag for number, etag in reusable.items() if number not in doubtful}

    def _with_own_md5s(
        self, stored: list[tuple[int, str]]
    ) -> Iterator[tuple[int, str, str | None]]:
        """Add to each stored part this content's MD5 for it, or None if it has no such part."""
        spans = {number: self._spans[number] for number, _ in stored if number in self._spans}
        hashed = self._to.content.part_md5s(spans)  # lazy, so another upload is rejected early
        md5s: dict[int, str] = {}
        for number, etag in stored:
            if number in spans and number not in md5s:
                _, md5s[number] = next(hashed)
            yield number, etag, md5s.get(number)

    def _cut(self, part_bytes: int) -> None:
        self._to.part_bytes = part_bytes
        self._spans = self._to.content.parts(part_bytes)

    def _earlier_part_bytes(
        self, stored: list[tuple[int, str]], journal: PartJournal
    ) -> int | None:
        """Return the part size of an interrupted upload to AWS, if it is below this call's.

        A site sends smaller parts while it uses a proxy. The size is the one at which this content
        has the MD5 of a stored part.
        """
        if not stored:
            return None
        content = self._to.content
        requested = self._writer.options.part_bytes if self._issued is None else PART_BYTES
        smallest, _ = self._store.finest_cut(self._key, content.size)
        part_bytes = max(part_size(content.size, requested), smallest)
        if part_bytes >= self._to.part_bytes:
            return None
        # With SSE-KMS, only a part in the journal can be recognized.
        number, etag = next((part for part in stored if journal.md5_of(*part)), stored[0])
        md5 = journal.md5_of(number, etag) or etag
        while True:
            span = content.parts(part_bytes).get(number)
            if span and content.md5(*span).hexdigest() == md5:
                return part_bytes
            if part_bytes == smallest:
                return None
            part_bytes = max(part_bytes // 2, smallest)  # the site may have adapted to a limit

    def _cover(self, stored: list[tuple[int, str]], journal: PartJournal) -> None:
        """Return to smaller parts if an earlier call has stored more parts than this one has.

        Ceph RGW rejects a Complete that omits a stored part, and presigned URLs can neither delete
        a part nor start another upload.
        """
        number, etag = max(stored, default=(0, ""))
        if number <= len(self._spans):
            return
        content = self._to.content
        md5 = journal.md5_of(number, etag) or etag
        smallest, _ = self._store.finest_cut(self._key, content.size)
        # Adapting only ever halves or quarters. If the content differs, the smallest parts
        # overwrite all that are stored.
        while self._to.part_bytes > smallest:
            self._cut(max(self._to.part_bytes // 2, smallest))
            span = self._spans.get(number)
            if span and content.md5(*span).hexdigest() == md5:
                break
        self._writer.limits.part_bytes = self._to.part_bytes

    def _finish(self, upload: str, etags: dict[int, str], journal: PartJournal) -> str:
        for number in etags:
            start, end = self._spans[number]
            self._writer.count(end - start, sent=False)
        retries = QuorumRetries(self._writer)
        while True:
            try:
                self._send_missing(upload, etags, journal)
                with _posting():
                    return self._complete(upload, etags)
            except NoWriteQuorum as error:
                retries.prepare_retry(error, len(etags))

    def _send_missing(self, upload: str, etags: dict[int, str], journal: PartJournal) -> None:
        while error := self._send_until_break(upload, etags, journal):
            stored_bytes = sum(self._spans[number][1] - self._spans[number][0] for number in etags)
            # Smaller parts would replace the stored ones, so a suspicion does not justify them.
            # But repeating a tiny last part costs less than one more attempt at a whole one.
            if stored_bytes < MIN_PART_BYTES:
                raise error
            if not self._retries.prepare_retry(error, has_parts=True):
                raise error
        self._to.content.check_unchanged()

    def _send_until_break(
        self, upload: str, etags: dict[int, str], journal: PartJournal
    ) -> TimeLimitExceeded | None:
        """Send the parts that ``etags`` lacks, until one of them seems to meet a time limit."""
        missing = [number for number in self._spans if number not in etags]
        batches = {number: batch for batch in self._batches(missing) for number in batch.spans}
        errors: list[TimeLimitExceeded] = []

        def send(number: int) -> None:
            if errors:
                return
            md5 = batches[number].md5(number)
            try:
                etags[number] = self._send_part(upload, number, md5, journal)
            except TimeLimitExceeded as error:
                errors.append(error)  # raising it would cancel the parts in flight
            else:
                self._retries.reset()

        run_all(send, missing, self._writer.options.parallel)
        return errors[0] if errors else None

    def _batches(self, numbers: list[int]) -> Iterator[_Batch]:
        spans = {number: self._spans[number] for number in numbers}
        for batch in self._to.content.md5_batches(spans):
            yield _Batch(self._writer, batch)

    def _send_part(self, upload: str, number: int, md5: str, journal: PartJournal) -> str:
        start, end = self._spans[number]
        failures = 0
        if self._to.content.is_quick_to_check:  # otherwise the check before Complete suffices
            self._to.content.check_unchanged()
        write = partial(operations.put_part, self._store, self._key, upload, number)
        while True:
            response = self._writer.put(write, (start, end), md5)
            if not self._writer.is_damaged(response, md5):
                break
            failures += 1
            if not self._writer.back_off(failures):
                raise StoreRefused(
                    f"Part {number} of {self._to} was damaged in transit {failures} times "
                    "(BadDigest): check the network and any proxy, then upload the update again.",
                    "BadDigest",
                )
        if response.is_from_ceph:
            self._is_ceph = True
        if response.etag != md5:
            journal.record(number, response.etag, md5)
        self._writer.count(end - start, sent=True)
        return response.etag

    def _complete(self, upload: str, etags: Mapping[int, str]) -> str:
        failures = 0
        replace = self._writer.options.replace
        # Ceph RGW before 20.2.1 ignores the condition, and the key was checked before the parts.
        if self._is_ceph and not replace and (found := self._to.head()) is not None:
            if not self._to.matches(found):
                raise self._to.key_exists()
            self._abort(upload, self._journal(upload))
            return found.etag
        self._to.may_be_written = True
        while True:
            try:
                etag, code = operations.complete(
                    self._store, self._key, upload, etags, replace=replace
                )
            except StoreUnreachable:
                if self._is_ceph:  # it responds with 500 if the upload has ended
                    operations.list_parts(self._store, self._key, upload)  # raises UploadLost then
                raise
            if etag is not None:
                # Ceph RGW omits the ETag, and an invited site cannot read its update. The site
                # needs the ETag to recognize that update in receipts and manifests.
                return etag or self._to.matching_etag() or joined_etag(etags)
            # An earlier request whose response was lost may have completed the upload.
            if (stored := self._to.matching_etag()) is not None:
                self._abort(upload, self._journal(upload))
                return stored
            if code == "PreconditionFailed":
                raise self._to.key_exists()
            message = f"The store did not join the parts of {self._to} ({code or 'HTTP 200'})"
            if code not in operations.MAY_REPEAT_COMPLETE:
                raise StoreRefused(f"{message}: check the store's log and the permissions.", code)
            failures += 1
            if not self._writer.back_off(failures):
                raise StoreUnreachable(f"{message}: try again.")

    def _abort(self, upload: str, journal: PartJournal, until: float = inf) -> None:
        """Delete the parts if permitted. A failure does not change the upload's result."""
        if upload == self._issued:
            return  # only the issuer can abort it, and its parts can be overwritten
        journal.remove()
        with suppress(StoreError):
            operations.abort(self._store, self._key, upload, until)

    def _journal(self, upload: str) -> PartJournal:
        return PartJournal(self._store.bucket, self._key, upload)


@contextmanager
def _posting() -> Iterator[None]:
    """Raise PostIntercepted also for a gateway's rejections that are not retried."""
    try:
        yield
    except StoreRefused as error:
        if error.code in {f"HTTP{status}" for status in METHOD_STATUSES}:
            raise PostIntercepted(str(error)) from None
        raise


class _Batch:
    """Parts of equal length that are hashed together when the first one is due. Thread-safe."""

    def __init__(self, writer: Writer, spans: dict[int, tuple[int, int]]) -> None:
        self.spans = spans
        self._writer = writer
        self._lock = threading.Lock()
        self._md5s: dict[int, str] = {}

    def md5(self, number: int) -> str:
        with self._lock:
            if not self._md5s:
                md5s = self._writer.digests(list(self.spans.values()))
                self._md5s = dict(zip(self.spans, md5s, strict=True))
            return self._md5s[number]


class PartJournal:
    """The journal of one multipart upload: a file with one line per part. Thread-safe."""

    def __init__(self, bucket: str, key: str, upload_id: str) -> None:
        directory = _directory()
        self._path = None if directory is None else directory / _hash(bucket, key, upload_id)
        self._lock = threading.Lock()
        self._md5s: dict[str, str] = {}
        if self._path is not None:
            with suppress(OSError):
                for line in self._path.read_text("ascii", "replace").splitlines():
                    part, _, md5 = line.partition(" ")
                    if len(md5) == 32:  # a killed process may have left half a line
                        self._md5s[part] = md5

    @property
    def is_empty(self) -> bool:
        """Whether no part of the upload is recorded."""
        return not self._md5s

    def md5_of(self, number: int, etag: str) -> str | None:
        """Return the MD5 of the part that was stored with this ETag, if it is recorded."""
        return self._md5s.get(_hash(str(number), etag))

    def record(self, number: int, etag: str, md5: str) -> None:
        """Record that the store gave this ETag to a part with this MD5."""
        if self._path is None:
            return
        part = _hash(str(number), etag)
        with self._lock, suppress(OSError):
            if self.is_empty:
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                _remove_expired(self._path.parent)
            self._md5s[part] = md5
            with self._path.open("a", encoding="ascii") as file:
                file.write(f"\n{part} {md5}")

    def remove(self) -> None:
        """Delete the journal of an upload that has ended."""
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink()


def _directory() -> Path | None:
    cache = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA")
    try:
        return Path(cache or Path.home() / ".cache") / "gradsharding" / "uploads"
    except RuntimeError:  # the user has no home directory
        return None


def _remove_expired(directory: Path) -> None:
    for path in directory.iterdir():
        with suppress(OSError):
            if path.stat().st_mtime < time.time() - _MAX_AGE_SECONDS:
                path.unlink()


def _hash(*fields: str) -> str:
    return hashlib.sha256("\0".join(fields).encode(errors="replace")).hexdigest()
