"""Compare a file with the digests of its parts, several at once where that is faster."""

from __future__ import annotations

import hashlib
import os
import sys
from collections import deque
from functools import partial
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Protocol

from gradsharding._site.transport.sources.digests import sha256_kernel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from gradsharding_reducer.kernels.sha256 import Kernel, Sha256Lanes

_HASHED_BYTES = 256 << 10
"""Small enough to stay in the CPU's cache between reading and hashing."""

_MIN_BUSY_LANES = 3.5
"""An idle lane costs as much as a busy one. With fewer busy, hashlib is as fast as AVX2."""


class Readable(Protocol):
    """The methods of a binary file that verification needs."""

    def seek(self, offset: int, whence: int = ..., /) -> int:
        """Move to an offset from the start or the end, and return the position."""

    def read(self, size: int, /) -> bytes:
        """Return up to ``size`` bytes, and none only at the end."""


class Verifier:
    """Compare a file with the sizes and digests of its parts, in one pass that can pause.

    Either give it the bytes with ``update``, or let it read them with ``advance``.

    Args:
        parts: The size and hexadecimal digest of each part.
        algorithm: The name of the hash function in hashlib.
        is_doubtful: The file is probably another one, which its first part alone will show.
        choose_kernel: Returns the kernel that hashes several parts at once, if any.
    """

    def __init__(
        self,
        parts: Iterable[tuple[int, str]],
        algorithm: str = "sha256",
        *,
        is_doubtful: bool = False,
        choose_kernel: Callable[[], Kernel | None] = sha256_kernel,
    ) -> None:
        self.algorithm = algorithm
        self._unmatched = deque(parts)
        self._is_doubtful = is_doubtful
        self._digest = hashlib.new(algorithm, usedforsecurity=False)
        self._part_start = self._position = 0
        self._differs = False
        can_fill_lanes = algorithm == "sha256" and len(self._unmatched) >= _MIN_BUSY_LANES
        self._kernel = choose_kernel() if can_fill_lanes else None
        self._lanes: Sha256Lanes | None = None

    @property
    def has_lanes(self) -> bool:
        """Whether ``advance`` can hash several parts at once, which ``update`` never does."""
        return self._kernel is not None

    def update(self, block: bytes | memoryview) -> None:
        """Add the file's next bytes."""
        rest = memoryview(block)
        while self._unmatched:
            size, _ = self._unmatched[0]
            taken = rest[: self._part_start + size - self._position]
            self._digest.update(taken)
            self._position += len(taken)
            if self._position < self._part_start + size:
                return
            self._end_part(self._digest.hexdigest())
            rest = rest[len(taken) :]
            self._digest = hashlib.new(self.algorithm, usedforsecurity=False)
        self._differs |= len(rest) > 0

    def matches(self) -> bool:
        """Check whether the bytes so far are exactly the parts."""
        self.update(b"")  # completes an empty part
        return not (self._differs or self._unmatched)

    def advance(self, file: Readable, end: int) -> None:
        """Read on, to the first difference, or as far as the first ``end`` bytes allow."""
        while self._unmatched and not self._differs:
            self._lanes = self._lanes or self._new_lanes()
            if self._lanes is None:
                if not self._advance_one_part(file, end):
                    return
            elif not self._advance_lanes(self._lanes, file, end):
                return

    def finish(self, file: Readable) -> bool:
        """Read the rest, and check that the file consists of exactly the parts."""
        self.advance(file, sys.maxsize)
        return self.matches() and file.seek(0, os.SEEK_END) == self._position

    def _new_lanes(self) -> Sha256Lanes | None:
        """Begin to hash the next parts together, or return None to hash the next one alone."""
        if self._kernel is None or self._position > self._part_start:
            return None
        if self._is_doubtful and self._position == 0:
            return None
        # Imported here, so that importing the client stays fast.
        from gradsharding_reducer.kernels.sha256 import LANES, Sha256Lanes

        sizes = [size for size, _ in islice(self._unmatched, LANES)]
        if sum(sizes) <= _MIN_BUSY_LANES * max(sizes):
            return None
        starts = accumulate(sizes[:-1], initial=self._position)
        return Sha256Lanes(self._kernel, list(zip(starts, sizes, strict=True)))

    def _advance_one_part(self, file: Readable, end: int) -> bool:
        """Return whether the part is done."""
        size, _ = self._unmatched[0]
        part_end = self._part_start + size
        stop = min(end, part_end)
        file.seek(self._position)
        while self._position < stop:
            block = file.read(min(stop - self._position, _HASHED_BYTES))
            if not block:
                return False
            self.update(block)
        self.update(b"")  # completes an empty part
        return self._position == part_end

    def _advance_lanes(self, lanes: Sha256Lanes, file: Readable, end: int) -> bool:
        """Return whether the lanes' parts are done."""
        try:
            if not lanes.advance(partial(_read_at, file), end):
                return False
        except EOFError:
            self._differs = True
            return False
        for digest in lanes.hexdigests():
            self._end_part(digest)
        self._lanes = None
        return True

    def _end_part(self, digest: str) -> None:
        size, expected = self._unmatched.popleft()
        self._differs |= digest != expected
        self._part_start += size
        self._position = self._part_start


def _read_at(file: Readable, offset: int, size: int) -> bytes:
    """Return ``size`` bytes, and fewer only at the end of the file."""
    file.seek(offset)
    block = file.read(size)
    while len(block) < size and (more := file.read(size - len(block))):
        block += more
    return block
