"""Read the headers and canonical byte ranges of one client's update.

An update consists of objects pinned by ETag, and each extent refers to one of them by index.
Collection, signing and verification all use this module, so they need not know the object count.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._shared.store import Bucket
from gradsharding.formats import FRONT_BYTES, Format, UpdateHeader, format_of
from gradsharding_reducer.task import Extent, SourceObject

Parse = Callable[[Format, bytes, int], UpdateHeader]
"""Takes the format, the header bytes and the object size in bytes. Raises UpdateError."""

Room = Callable[[int], AbstractContextManager[None]]
"""Waits until the given number of bytes is available, and reserves it."""

_START = attrgetter("start")


def parse_directly(format_: Format, header: bytes, object_size: int) -> UpdateHeader:
    """Parse a header in process, without caching."""
    return format_.parse(header, object_size)


class UpdateReader:
    """Read pinned ``objects``. Every read raises ObjectGone if its object changed."""

    def __init__(self, bucket: Bucket, objects: Sequence[UpdateObject]) -> None:
        self._bucket = bucket
        self._objects = tuple(objects)

    @property
    def key(self) -> str:
        """The key of the first object."""
        return self._objects[0].key

    def header(
        self,
        number: int,
        object_size: int,
        limit: int,
        *,
        format_: Format | None = None,
        parse: Parse = parse_directly,
        room: Room = lambda _count: nullcontext(),
        first: Callable[[int], bytes] | None = None,
    ) -> UpdateHeader:
        """Read the header of object ``number``, at most ``limit`` bytes. Raises UpdateError.

        ``format_`` defaults to the one for the key's suffix. ``first`` replaces the initial read,
        for callers that need more from that response.
        """
        format_ = format_ or format_of(self._objects[number].key)
        assert format_ is not None, "only what has the suffix of a format is an update"
        front = min(FRONT_BYTES, object_size)
        with room(front):
            read = first or partial(self._read, number, 0)
            beginning = read(front) if front else b""
            length = format_.header_length(beginning, object_size, limit)
            if length <= front:
                return parse(format_, beginning[:length], object_size)
            del beginning
        # Read the start again: holding it while waiting for memory could deadlock other readers.
        with room(length):
            return parse(format_, self._read(number, 0, length), object_size)

    def read(self, extents: Sequence[Extent], start: int, end: int) -> bytes:
        """Read canonical bytes ``[start, end)``. ``extents`` covers the whole update."""
        pieces = clip(extents, start, end)
        return b"".join(self._read(piece.object, piece.offset, piece.length) for piece in pieces)

    def sources(self, lifetime: timedelta) -> tuple[SourceObject, ...]:
        """Return a presigned URL and the pinned ETag of each object. Makes no requests."""
        return tuple(
            SourceObject(
                self._bucket.presign_get(stored.key, stored.version_id, lifetime), stored.etag
            )
            for stored in self._objects
        )

    def _read(self, number: int, offset: int, length: int) -> bytes:
        stored = self._objects[number]
        return self._bucket.read(stored.key, offset, length, stored.etag, stored.version_id)


class OpenedModel(NamedTuple):
    """A model's header, and the reader of the version that it describes."""

    header: UpdateHeader
    reader: UpdateReader


def clip(extents: Sequence[Extent], start: int, end: int) -> tuple[Extent, ...]:
    """Clip sorted, contiguous extents to the canonical range ``[start, end)``."""
    first = bisect_right(extents, start, key=_START)
    last = bisect_left(extents, end, key=_START)
    clipped = []
    for extent in extents[max(0, first - 1) : last]:
        low = max(extent.start, start)
        high = min(extent.start + extent.length, end)
        if low < high:
            clipped.append(
                Extent(low, high - low, extent.object, extent.offset + low - extent.start)
            )
    return tuple(clipped)
