"""Read and write the stored pointer of a series, which several runners may share.

Each write is conditional on the pointer that was read before the progress was determined, so a
paused or replaced process cannot overwrite a newer pointer. A lost write ends the step, because
everything that the step has observed may be out of date.
"""

from __future__ import annotations

import hashlib
import logging
import re
from dataclasses import replace
from typing import TYPE_CHECKING

from gradsharding._coordinator.series.pointer.withholding import withhold
from gradsharding._shared.documents.withheld import parse_withheld, withheld_key
from gradsharding._shared.store.preflight import MINIO_POOLS
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.errors import ResourceError, StoreRefused

if TYPE_CHECKING:
    from gradsharding._shared.store import Bucket
    from gradsharding.api.series import SeriesSpec

_log = logging.getLogger("gradsharding.series")

MAX_UNEXPLAINED = 4
"""Consecutive conditional writes that the store may reject although the pointer did not change."""


class PointerWriter:
    """Every method may raise StoreError. ``bucket`` is None for a series without a pointer.

    ``updates`` is the bucket of the updates, if that may differ. Only ``write`` uses it.
    """

    def __init__(
        self, series: SeriesSpec, bucket: Bucket | None, updates: Bucket | None = None
    ) -> None:
        self._series = series
        self._bucket = bucket
        self._updates = updates
        self.stored: Pointer | None = None
        """The pointer as last read, with the ETags that the stored one withholds."""
        self._etag: str | None = None
        """None if no pointer existed."""
        self._unexplained = 0
        self._expected: dict[str, bytes] = {}
        """The body that this process is writing, by the ETag that most stores will give it."""

    def expect(self, pointer: Pointer) -> None:
        """Save ``read`` a request if it finds this pointer."""
        body = pointer.to_json()
        self._expected = {hashlib.md5(body, usedforsecurity=False).hexdigest(): body}

    def has_changed(self) -> bool:
        """Return whether the pointer differs from the one that was last read."""
        if self._bucket is None or self._series.pointer is None:
            return False
        return self._bucket.etag(self._series.pointer.key) != self._etag

    def read(self) -> Pointer | None:
        """Read the pointer. Raises ResourceError if it is invalid or belongs to another series."""
        if self._bucket is None or self._series.pointer is None:
            return None
        key = self._series.pointer.key
        info = self._bucket.stat(key)
        if info is not None and info.etag == self._etag:
            return self.stored
        # If it is overwritten in between, the ETag is stale and the next write fails safely.
        body = None
        if info is not None:
            body = self._expected.get(info.etag) or self._bucket.get(key)
        if info is None or body is None:
            self.stored = self._etag = None
            return None
        where = f"{self._bucket.name}/{key}"
        pointer = Pointer.from_json(body, where)
        if pointer.series != self._series.name:
            raise ResourceError(
                f"{where} belongs to the series {pointer.series!r:.80}. Change spec.pointer.key or "
                "delete the object"
            )
        expected = self._series.updates_location(pointer.round)
        if self._has_prefix_of_later_round(pointer):
            pointer = replace(pointer, bucket=expected[0], prefix=expected[1])
        if not pointer.has_ended and (pointer.bucket, pointer.prefix) != expected:
            raise ResourceError(
                f"{where} belongs to an unfinished series {pointer.series} whose updates go to "
                f"{pointer.bucket}/{pointer.prefix}. spec.template.updates.bucket and prefix are "
                "immutable: restore them, change spec.pointer.key, or delete the old pointer"
            )
        roster = pointer.roster
        secure = self._series.secure
        late = self._series.late_updates
        for path, stored, current in (
            ("secureAggregation.id", roster and roster.id, secure and secure.id),
            ("compression", pointer.compression, self._series.compression),
            ("lateUpdates.maxStaleness", pointer.max_staleness, late and late.max_staleness),
        ):
            if not pointer.has_ended and stored != current:
                raise ResourceError(
                    f"{where} belongs to an unfinished series {pointer.series} whose spec.{path} "
                    f"is {stored or 'unset'}. That field is immutable: restore it, change "
                    "spec.pointer.key, or delete the old pointer"
                )
        if pointer.withheld is not None:
            etags = parse_withheld(self._bucket.get(withheld_key(key, pointer.withheld)) or b"")
            pointer = replace(pointer, unusable=etags, withheld=None)
        self.stored = pointer
        self._etag = info.etag
        return pointer

    def _has_prefix_of_later_round(self, pointer: Pointer) -> bool:
        """Recognize a round that 0.12.0 closed with the prefix of a raised ``firstRound``."""
        numbers = {self._series.first_round, *map(int, re.findall("[0-9]{1,9}", pointer.prefix))}
        return pointer.state is SeriesState.AGGREGATING and any(
            self._series.updates_location(number) == (pointer.bucket, pointer.prefix)
            for number in numbers
            if number > pointer.round
        )

    def write(self, pointer: Pointer) -> bool:
        """Replace the pointer that was last read. Returns False if another process was first.

        Raises StoreRefused if the store keeps rejecting the write although the pointer is unchanged.
        """
        bucket = self._bucket
        assert bucket is not None
        assert self._series.pointer is not None
        name = self._series.name
        key = self._series.pointer.key
        published = pointer
        if pointer.unusable and self._series.has_noise:
            published = withhold(self._series, pointer, bucket, self._updates or bucket)
        body = published.to_json()
        etag = self._etag
        self.expect(published)
        is_written = bucket.put_new(key, body) if etag is None else bucket.put_over(key, body, etag)
        # A retried request is rejected if its first response was lost.
        if self.read() == pointer or is_written:
            _log.info(
                "series %s: wrote the pointer: round %d is %s", name, pointer.round, pointer.state
            )
            self._unexplained = 0
            return True
        _log.debug("series %s: the conditional write of the pointer was rejected", name)
        self._unexplained = self._unexplained + 1 if self._etag == etag else 0
        if self._unexplained < MAX_UNEXPLAINED:
            return False
        raise StoreRefused(
            f"The store {bucket.origin} keeps rejecting "
            f"{'If-None-Match' if etag is None else 'If-Match'} on PUT of "
            f"{bucket.name}/{key} although the pointer is unchanged: "
            "check the store with 'gradsharding doctor', and any proxy or cache in front of it. "
            f"{MINIO_POOLS}.",
            "PreconditionFailed",
        )
