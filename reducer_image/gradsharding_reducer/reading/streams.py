"""Read nearby ranges and consecutive blocks of a source from one response."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from itertools import repeat
from typing import TYPE_CHECKING

from gradsharding_reducer.encoding import QUANTIZATIONS
from gradsharding_reducer.invocation.failures import cancelled
from gradsharding_reducer.reading.ranges import read_range
from gradsharding_reducer.task import MAX_GAP

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from gradsharding_reducer.invocation.cancellation import Cancellation
    from gradsharding_reducer.network.s3_client import Channel
    from gradsharding_reducer.reading.blocks import Block, ExtentIndex, Read
    from gradsharding_reducer.task import SourceObject

_DISCARDED = memoryview(bytearray(64 << 10))
"""Receives the gaps between wanted ranges. All threads share it, since it is never read."""

_MAX_OVERLAP = max(quantization.block_bytes for quantization in QUANTIZATIONS.values())
"""The most bytes that consecutive blocks share: one quantization block that straddles them."""


class Stream:
    """Reads the objects of source ``number`` with one request per stretch of nearby ranges.

    Gaps of up to ``MAX_GAP`` bytes are received and discarded. Between blocks, the response waits
    in the socket buffer and at the store. If it is interrupted, a new request resumes at the
    first missing byte.
    """

    def __init__(
        self, channel: Channel, number: int, objects: Sequence[SourceObject], index: ExtentIndex
    ) -> None:
        self._channel = channel
        self._number = number
        self._objects = objects
        self._index = index
        self._last: Read | None = None
        self._response_end = 0
        """The offset in the object of the last read at which its response ends."""
        self._tail = b""
        """The last bytes of the previous range."""
        self._end = 0
        """The offset after those bytes."""

    def read(self, start: int, end: int, until: int, slot: memoryview) -> None:
        """Fill ``slot`` with the source's bytes ``[start, end)``. Raises as ``read_range`` does.

        Later calls continue up to ``until``; pass ``end`` if the next read is not contiguous.
        A range may start in the last quantization block of the previous one, which is not read again.
        """
        shared = self._end - start
        if not 0 < shared <= min(len(self._tail), end - start):
            shared = 0
        slot[:shared] = self._tail[len(self._tail) - shared :]
        self._receive(start + shared, end, until, slot[shared:])
        self._tail = bytes(slot[: end - start][-_MAX_OVERLAP:])
        self._end = end

    def _receive(self, start: int, end: int, until: int, slot: memoryview) -> None:
        for read in self._index.reads(start, end):
            view = slot[read.at : read.at + read.length]
            filled = self._continue(read, view)
            if filled < len(view):
                self._response_end = _reach(self._index.reads(start + read.at, until))
                read_range(
                    self._channel, self._number, self._objects[read.object],
                    read.offset + filled, view[filled:], self._response_end,
                )  # fmt: skip
            self._last = read

    def _continue(self, read: Read, view: memoryview) -> int:
        """Fill ``view`` from the open response as far as possible, and return the byte count."""
        last = self._last
        if not (last and _is_near(last, read) and read.offset + read.length <= self._response_end):
            return 0
        for at in range(last.offset + last.length, read.offset, len(_DISCARDED)):
            if not self._channel.read_more(_DISCARDED[: read.offset - at]):
                return 0
        self._channel.read_more(view)
        return self._channel.received


def _is_near(last: Read, read: Read) -> bool:
    return last.object == read.object and 0 <= read.offset - last.offset - last.length <= MAX_GAP


def _reach(reads: Iterator[Read]) -> int:
    """Return the offset at which one request for the first of these reads should end."""
    last = next(reads)
    for read in reads:
        if not _is_near(last, read):
            break
        last = read
    return last.offset + last.length


class Turns:
    """Serializes the reads of each source in block order, since threads can overtake each other."""

    def __init__(self, sources: int, stop: Cancellation) -> None:
        self._next = [0] * sources
        self._changed = threading.Condition()
        self._stop = stop
        stop.on_cancel(self._wake)

    @contextmanager
    def turn(self, source: int, block: int) -> Iterator[None]:
        """Wait until all earlier blocks of the source have been read."""
        with self._changed:
            while self._next[source] != block and not self._stop.requested:
                self._changed.wait()
        if self._stop.requested:
            raise cancelled()
        yield
        with self._changed:
            self._next[source] = block + 1
            self._changed.notify_all()

    def _wake(self) -> None:
        with self._changed:
            self._changed.notify_all()


def stretch_ends(blocks: Iterable[Block], through_copied: bool) -> Iterator[Block]:
    """For each block that is read, yield the last block that the same response may cover.

    More than ``MAX_GAP`` bytes that are not read end a stretch, so that no response idles while
    they are copied. Copied blocks are read only if ``through_copied`` is set. Otherwise they get
    an arbitrary block, so that there is one for each of ``blocks``.
    """
    last: Block | None = None
    pending = 0
    for block in blocks:
        if last is None:
            last = block
        elif through_copied or not block.is_copied:
            if block.start - last.end > MAX_GAP:
                yield from repeat(last, pending)
                pending = 0
            last = block
        pending += 1
    if last is not None:
        yield from repeat(last, pending)
