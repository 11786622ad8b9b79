"""A range of one version of an object, which several attempts may fill one after another."""

from collections.abc import Callable, Mapping
from io import BytesIO

_CHUNK_BYTES = 8 << 20
"""The most that one connection holds in memory."""

_READ_BYTES = 128 << 10
"""The most that a break costs. A read that fails, as after a cut under TLS, returns no bytes."""

_PROGRESS_BYTES = 1 << 20
"""An attempt that receives less before it breaks counts as a failure."""


def range_headers(start: int, length: int, etag: str | None = None) -> dict[str, str]:
    """Build the headers that read a range, of any object or only of the one with this ETag."""
    condition = {} if etag is None else {"If-Match": f'"{etag}"'}
    return {"Range": f"bytes={start}-{start + length - 1}"} | condition


class PinnedRange:
    """Passes each byte of a range to ``write`` once and in order, with its offset in the object."""

    def __init__(
        self, start: int, length: int, etag: str, write: Callable[[int, bytes], object]
    ) -> None:
        self.length = length
        self.missing = length
        self._missing_at_break = length
        self._end = start + length
        self._etag = etag
        self._write = write

    @property
    def next_bytes(self) -> int:
        """The number of bytes to read at once."""
        return min(self._requested, _CHUNK_BYTES)

    @property
    def _requested(self) -> int:
        # An attempt can fail after its last byte, and an empty range is invalid.
        return max(1, self.missing)

    def headers(self) -> dict[str, str]:
        """Build the headers that request the rest."""
        return range_headers(self._end - self._requested, self._requested, self._etag)

    def is_continued_by(self, status: int, headers: Mapping[str, str]) -> bool:
        """Check whether a response has the bytes that ``headers`` requests."""
        expected = self.headers()["Range"].replace("=", " ") + "/"
        return status == 206 and headers.get("Content-Range", "").startswith(expected)

    def note_break(self) -> bool:
        """Record a failed attempt, and return whether the range has advanced since the last one."""
        received = self._missing_at_break - self.missing
        self._missing_at_break = self.missing
        return received >= _PROGRESS_BYTES

    def receive(self, read: Callable[[int], bytes]) -> bool:
        """Write the next bytes, even if a ``read`` among them fails. Return whether there were any."""
        chunk = BytesIO()
        try:
            while wanted := min(self.next_bytes - chunk.tell(), _READ_BYTES):
                if not chunk.write(read(wanted)):
                    break
        finally:
            if chunk.tell():
                self.add(chunk.getvalue())
        return chunk.tell() > 0

    def add(self, data: bytes) -> None:
        """Write the next bytes."""
        if self.missing:
            self._write(self._end - self.missing, data)
            self.missing -= len(data)
