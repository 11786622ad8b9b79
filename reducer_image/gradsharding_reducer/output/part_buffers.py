"""Collect one part of an output block by block, in memory or in a temporary file."""

from __future__ import annotations

from itertools import accumulate
from typing import TYPE_CHECKING, Protocol

from gradsharding_reducer.network.digests import SLICE_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding_reducer.elements import Bytes
    from gradsharding_reducer.network.digests import Body
    from gradsharding_reducer.output.part_file import PartFile

_MIN_STAGING_BYTES = 64 << 10
"""A header passes through the staging buffer too, even if the blocks are tiny."""


class PartBuffer(Protocol):
    """Holds one part of an output until it is uploaded."""

    def window(self, start: int, end: int) -> Bytes:
        """Return the memory for one block's bytes of the part. Call ``save`` once it is filled."""
        ...

    def save(self) -> None:
        """Make the last window a piece of the part."""
        ...

    def header_windows(self, length: int) -> Iterator[memoryview]:
        """Yield the memory for the part's first bytes. Fill each piece before taking the next."""
        ...

    def body(self, length: int) -> Body:
        """Return the finished part."""
        ...


class PartInMemory:
    """A part that the fold writes in place."""

    def __init__(self, memory: Bytes) -> None:
        self._memory = memory

    def window(self, start: int, end: int) -> Bytes:
        return self._memory[start:end]

    def save(self) -> None:
        """Do nothing, because a window is a piece of the part already."""

    def header_windows(self, length: int) -> Iterator[memoryview]:
        yield self._memory.data[:length]

    def body(self, length: int) -> Body:
        return self._memory.data[:length]


class PartInFile:
    """A part at ``offset`` of a file. Blocks pass through ``staging``, and uploads ``sending``."""

    def __init__(self, file: PartFile, offset: int, staging: Bytes, sending: Bytes) -> None:
        self._file = file
        self._offset = offset
        self._staging = staging
        self._sending = sending
        self._window = (0, 0)

    def window(self, start: int, end: int) -> Bytes:
        self._window = (start, end)
        return self._staging[: end - start]

    def save(self) -> None:
        start, end = self._window
        self._file.write(self._offset + start, self._staging.data[: end - start])

    def header_windows(self, length: int) -> Iterator[memoryview]:
        step = len(self._staging)
        for start in range(0, length, step):
            yield self.window(start, min(start + step, length)).data
            self._file.catch_up()
            self.save()

    def body(self, length: int) -> Body:
        return _FileBody(self._file, self._offset, length, self._sending.data)


class _FileBody:
    """Reads slices of a part. It keeps the last one, since each is sent and then hashed."""

    def __init__(self, file: PartFile, offset: int, length: int, buffer: memoryview) -> None:
        self._file = file
        self._offset = offset
        self._length = length
        self._buffer = buffer
        self._buffered = (0, 0)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, wanted: slice) -> memoryview:
        start, end, _ = wanted.indices(self._length)
        view = self._buffer[: end - start]
        if (start, end) != self._buffered:
            self._file.read(self._offset + start, view)
            self._buffered = (start, end)
        return view


def memory_for_files(block_bytes: Sequence[int]) -> list[int]:
    """Return the sizes of the buffers that ``in_file`` needs, given each output's longest block."""
    return [*(max(size, _MIN_STAGING_BYTES) for size in block_bytes), SLICE_BYTES]


def in_file(file: PartFile, part_bytes: Sequence[int], memory: Sequence[Bytes]) -> list[PartBuffer]:
    """Give each output's part a region of the file. Uploads take turns, so they share a buffer."""
    *stagings, sending = memory
    offsets = accumulate(part_bytes[:-1], initial=0)
    return [
        PartInFile(file, offset, staging, sending)
        for offset, staging in zip(offsets, stagings, strict=True)
    ]
