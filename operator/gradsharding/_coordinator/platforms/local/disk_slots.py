"""Admit only as many local reducers as have room for their temporary files."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from pathlib import Path


def free_bytes(folder: Path) -> float:
    """Return the free space of a folder's disk. If it is unknown, the reducers report the cause."""
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return inf


class DiskSlots:
    """Shares a disk among the invocations of one event loop.

    One invocation is always admitted: its files may be smaller than planned, and otherwise its
    failure names the remedy.
    """

    def __init__(self, measure: Callable[[Path], float] = free_bytes) -> None:
        self._measure = measure
        self._reserved = 0
        self._released = asyncio.Event()

    def has_room(self, folder: Path, size: int) -> bool:
        """Return whether ``reserve`` would admit an invocation at once."""
        if not self._reserved:
            return True
        # Others write to the disk too, such as a store, so it is unknown how much of the reserved
        # space is in use. Counting written bytes twice only slows the round.
        return self._reserved + size <= self._measure(folder)

    @asynccontextmanager
    async def reserve(self, folder: Path, size: int) -> AsyncIterator[None]:
        """Wait until ``size`` bytes fit beside the other invocations' files, and hold them."""
        while not self.has_room(folder, size):
            self._released.clear()
            await self._released.wait()
        self._reserved += size
        try:
            yield
        finally:
            self._reserved -= size
            self._released.set()
