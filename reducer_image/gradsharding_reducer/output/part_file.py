"""A temporary file for parts that are too large for a function's memory.

It is read and written with system calls. A mapping would report a full disk as SIGBUS, and its
pages would count toward the reported peak.
"""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager, suppress
from math import ceil
from typing import TYPE_CHECKING

from gradsharding_reducer.invocation.failures import DiskFailure

if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_UNSYNCED_BYTES = 4 << 20
"""Written bytes from which the next block waits for the disk. They count toward the memory cap."""


class PartFile:
    """A file of ``size`` bytes in ``$TMPDIR``. It has no name, so it ends with its process.

    Every method raises DiskFailure if the folder is missing, read-only or full.
    """

    def __init__(self, size: int) -> None:
        import tempfile  # most invocations need no file, and would pay for the import

        # The folder is explicit, because tempfile would fall back to one that may be in memory.
        self._folder = os.environ.get("TMPDIR") or "/tmp"  # noqa: S108
        self._size = size
        self._unsynced = 0
        with self._reporting():
            space = os.statvfs(self._folder)
            free = space.f_bavail * space.f_frsize
            if free < size:
                raise self._failure(f"only {free >> 20} MiB are free")
            self._file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115

    def close(self) -> None:
        self._file.close()

    def write(self, offset: int, data: memoryview) -> None:
        """Write all of ``data``, and let the disk store it in the background."""
        written = 0
        with self._reporting():
            while written < len(data):
                written += os.pwrite(self._file.fileno(), data[written:], offset + written)
            if data:
                self._evict(offset, len(data))
        self._unsynced += written

    def catch_up(self) -> None:
        """Wait for the disk if it is behind, because the kernel cannot drop unwritten pages.

        Under cgroup v1 nothing else slows the writer down, so the function would be killed.
        """
        if self._unsynced < MAX_UNSYNCED_BYTES or sys.platform != "linux":
            return
        with self._reporting():
            os.fdatasync(self._file.fileno())
            self._evict(0, self._size)
        self._unsynced = 0

    def read(self, offset: int, view: memoryview) -> None:
        """Fill ``view`` with bytes that were written before."""
        filled = 0
        with self._reporting():
            while filled < len(view):
                count = os.preadv(self._file.fileno(), [view[filled:]], offset + filled)
                if not count:
                    raise self._failure("the file was truncated")
                filled += count
            self._evict(offset, len(view))

    def _evict(self, offset: int, length: int) -> None:
        """Drop a range's cached pages, and start writing those that have changed.

        Otherwise they would fill the memory cap, and displace the interpreter's own pages.
        """
        if sys.platform == "linux":
            with suppress(OSError):  # it is only a hint, which a sandbox may deny
                os.posix_fadvise(self._file.fileno(), offset, length, os.POSIX_FADV_DONTNEED)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        # An upload would take an OSError for a fault of the network.
        try:
            yield
        except OSError as error:
            raise self._failure(error.strerror or type(error).__name__) from None

    def _failure(self, cause: str) -> DiskFailure:
        needed = ceil(self._size / 2**20)
        return DiskFailure(
            f"cannot keep {needed} MiB of temporary files in {self._folder}: {cause}"
        )
