"""Upload an object in one PUT, and replace it if it was damaged in transit."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from gradsharding._site.transport.connection.operations import (
    IF_ABSENT,
    Payload,
    if_unchanged,
    intended_md5,
    put_object,
)
from gradsharding.errors import StoreError, StoreRefused
from gradsharding_reducer.network.etags import etag_mismatch

if TYPE_CHECKING:
    from gradsharding._shared.store.wire.response import Response
    from gradsharding._site.transport.objects.stored import Destination
    from gradsharding._site.transport.objects.writing import Writer


def is_own_write(destination: Destination, stored: Response) -> bool:
    """Check whether a URL-only client meant to write this very content as the stored object.

    If the bytes differ nevertheless, the object is a damaged copy and may be replaced. An upload
    with object metadata never qualifies: an intact copy would not match it either.
    """
    intended = intended_md5(stored)
    content = destination.content
    if destination.metadata or intended is None:
        return False
    return bool(intended == content.md5(0, content.size).hexdigest())


def is_damaged(stored: Response) -> bool:
    """Check whether a URL-only client's write left other bytes than it meant to store."""
    if (intended := intended_md5(stored)) is None:
        return False
    is_emptied = stored.has_size(0)
    return is_emptied or etag_mismatch(stored.etag, intended, stored.headers.get)


class SinglePut:
    """An upload in one request. ``damaged`` is the ETag of a stored damaged copy to replace."""

    def __init__(self, writer: Writer, damaged: str | None = None) -> None:
        self._to = writer.destination
        self._writer = writer
        self._damaged = damaged

    def run(self) -> str:
        """Store the content and return its ETag.

        Raises:
            UpdateError: The content changed during the upload.
            StoreRefused: The key holds other content (KeyExists), or every attempt was damaged
                (BadDigest).
        """
        size = self._to.content.size
        md5 = self._writer.digest(0, size)
        try:
            etag = self._write_until_intact(md5)
        except BaseException as error:
            if self._damaged is None:
                raise
            outcome = (
                "The damaged object was emptied so that no round uses it: upload the update again."
                if self._empty(md5, self._damaged)
                else f"A damaged copy may remain under {self._to}: upload the update again with "
                "replace=True (--replace), or have it deleted."
            )
            if isinstance(error, StoreError):
                error.args = (f"{error} {outcome}",)
            raise
        self._writer.count(size, sent=True)
        return etag

    def _write_until_intact(self, md5: str) -> str:
        failures = 0
        while (etag := self._attempt(md5, is_retry=failures > 0)) is None:
            failures += 1
            # Rounds can see a damaged object, so the first replacement does not wait.
            if failures > 1 and not self._writer.back_off(failures):
                raise StoreRefused(
                    f"The upload of {self._to} was damaged in transit {failures} times (BadDigest): "
                    "check the network and any proxy.",
                    "BadDigest",
                )
        return etag

    def _attempt(self, md5: str, *, is_retry: bool) -> str | None:
        """Write once. Returns the ETag of the intact object, or None if another write is needed."""
        target = self._to
        for condition in self._conditions():
            write = partial(
                put_object,
                target.store,
                target.key,
                condition=condition,
                metadata=target.stored_metadata,
                intended=md5,
            )
            response = self._writer.put(write, (0, target.content.size), md5)
            target.may_be_written |= response.follows_ambiguous_attempt
            if response.status != 412:
                break
        if response.status == 200:
            if not self._writer.is_damaged(response, md5):
                return response.etag
            self._damaged = response.etag
            # A repeated mismatch may come from a store whose ETags only look like MD5s.
            return target.matching_etag() if is_retry else None
        if response.status == 404:  # the damaged object was deleted
            self._damaged = None
            return None
        # The precondition failed, because of another writer or a write whose response was lost.
        stored = target.head()
        if stored is not None and target.matches(stored):
            return stored.etag
        if stored is not None and (stored.etag == self._damaged or is_own_write(target, stored)):
            self._damaged = stored.etag
            return None
        if stored is None and self._damaged is not None and not target.is_unreadable:
            self._damaged = None  # deleted; some stores report that as 412
            return None
        if stored is not None:
            self._damaged = None
        error = target.key_exists()
        error.refused_md5 = md5
        error.may_be_own = target.may_be_written
        raise error

    def _conditions(self) -> list[dict[str, str]]:
        """List the preconditions to try in turn while the store responds with 412."""
        if self._writer.options.replace:
            return [{}]
        return [IF_ABSENT] if self._damaged is None else if_unchanged(self._damaged)

    def _empty(self, md5: str, etag: str) -> bool:
        """Overwrite the damaged object with no bytes, since presigned URLs cannot delete it."""
        store = self._to.store
        key = self._to.key
        empty = Payload(b"", 0)
        with suppress(StoreError):
            for condition in if_unchanged(etag):
                response = put_object(
                    store, key, empty, condition=condition, metadata={}, intended=md5
                )
                if response.status != 412:
                    return response.status == 200
        return False
