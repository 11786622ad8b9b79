"""Bind the kernels that compute the SHA-256 of several ranges of a file at once."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ctypes
    from collections.abc import Callable, Sequence

    Kernel = Callable[..., object]
    Read = Callable[[int, int], bytes]
    """Receives an offset and a size, and returns that many bytes unless the file ends."""

LANES = 8
_BLOCK_BYTES = 64
_ROW_BYTES = 128 << 10
"""Small enough for all lanes to stay in the CPU's cache between reading and hashing."""
_INITIAL_STATE = (
    0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19,
)  # fmt: skip


def supported_kernels(library: ctypes.CDLL) -> list[Kernel]:
    """Return the kernels that this CPU can run, the fastest first. There are none for arm64."""
    if not hasattr(library, "gs_sha256_avx2"):
        return []
    if library.gs_cpu_has_avx512():
        return [library.gs_sha256_avx512, library.gs_sha256_avx2]
    return [library.gs_sha256_avx2]


def preferred_kernel(library: ctypes.CDLL) -> Kernel | None:
    """Return the fastest kernel, or None if hashlib is faster on this CPU."""
    supported = supported_kernels(library)
    if not supported or library.gs_cpu_has_sha():
        return None
    return supported[0]


class Sha256Lanes:
    """The SHA-256 of up to ``LANES`` ranges ``(start, size)`` of a file that may still be growing.

    Shorter ranges begin later, so that all end together. Each new byte of the file therefore
    releases at most one byte of each lane, and little work is left when the last byte arrives.
    """

    def __init__(self, kernel: Kernel, ranges: Sequence[tuple[int, int]]) -> None:
        from ctypes import c_uint32

        self._kernel = kernel
        self._messages = [_Message(start, size) for start, size in ranges]
        self._state = (c_uint32 * (len(_INITIAL_STATE) * LANES))()
        """The first word of every lane, then the second, and so on."""
        self._left = max(message.length for message in self._messages)

    def advance(self, read: Read, end: int) -> bool:
        """Hash what the file's first ``end`` bytes allow. Returns whether all ranges are done.

        Raises:
            EOFError: The file ends within a range.
        """
        while self._left:
            begun = {
                lane: message
                for lane, message in enumerate(self._messages)
                if message.length >= self._left
            }
            size = self._next_row_bytes()
            if any(message.needs(self._left, size) > end for message in begun.values()):
                return False
            row = {lane: message.read(read, self._left, size) for lane, message in begun.items()}
            for lane, message in begun.items():
                if message.length == self._left:
                    self._state[lane::LANES] = list(_INITIAL_STATE)
            self._add(row, size)
            self._left -= size
        return True

    def hexdigests(self) -> list[str]:
        """Return the digest of each range, once ``advance`` has returned True."""
        lanes = range(len(self._messages))
        return [struct.pack(">8I", *self._state[lane::LANES]).hex() for lane in lanes]

    def _next_row_bytes(self) -> int:
        """Return the size of the next row, which ends where another lane begins."""
        waiting = [message.length for message in self._messages if message.length < self._left]
        return min(_ROW_BYTES, self._left - max(waiting, default=0))

    def _add(self, row: dict[int, bytes], size: int) -> None:
        from ctypes import c_char_p, c_size_t

        filler = next(iter(row.values()))  # the kernel also reads the idle lanes
        blocks = [row.get(lane, filler) for lane in range(LANES)]
        self._kernel(self._state, (c_char_p * LANES)(*blocks), c_size_t(size))


class _Message:
    """A range and its padding (FIPS 180-4, 5.1.1). Positions count the bytes that are ``left``."""

    def __init__(self, start: int, size: int) -> None:
        zeros = bytes((_BLOCK_BYTES - 9 - size) % _BLOCK_BYTES)
        self._padding = b"\x80" + zeros + (8 * size).to_bytes(8, "big")
        self._end = start + size
        self.length = size + len(self._padding)

    def needs(self, left: int, size: int) -> int:
        """Return the offset up to which ``read`` reads the file."""
        return min(self._offset(left) + size, self._end)

    def read(self, read: Read, left: int, size: int) -> bytes:
        """Return exactly ``size`` bytes. Raises EOFError."""
        offset = self._offset(left)
        wanted = max(0, self.needs(left, size) - offset)
        block = read(offset, wanted) if wanted else b""
        if len(block) != wanted:  # the kernel would read beyond the block
            raise EOFError(f"expected {wanted} bytes at offset {offset}, got {len(block)}")
        padded = max(0, offset - self._end)
        return block + self._padding[padded : padded + size - wanted]

    def _offset(self, left: int) -> int:
        return self._end + len(self._padding) - left
