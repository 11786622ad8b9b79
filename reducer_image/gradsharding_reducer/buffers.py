"""The large buffers of one invocation, from one mapping that goes back to the system whole."""

from __future__ import annotations

import mmap
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from gradsharding_reducer.methods.base import FoldMemory

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding_reducer.elements import Bytes
    from gradsharding_reducer.methods.base import Memory

_ALIGNMENT = 4096


class Buffers:
    """``slots`` of the ring, the bodies of a part of each output, and what the method's ``fold``
    asks for.

    malloc would keep freed buffers of this size for later, so that a server's next, smaller shard
    would look as large as the last one. Pages may be of 2 MiB, so ask for no more than will be used.
    """

    def __init__(
        self,
        slots: int,
        slot_bytes: int,
        elements: int,
        body_bytes: Sequence[int],
        fold: Memory,
    ) -> None:
        """``elements`` of the largest block. Raises MemoryError when the cap does not hold them."""
        sizes = [slot_bytes] * slots + [
            elements * fold.accumulator,
            fold.scratch,
            *body_bytes,
        ]
        starts = [0]
        for size in sizes:
            starts.append(starts[-1] + -(-size // _ALIGNMENT) * _ALIGNMENT)
        try:
            # Private: a shared mapping would not count under RLIMIT_DATA, but as shared memory.
            mapping = mmap.mmap(-1, starts[-1], flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        except (OSError, OverflowError):
            raise MemoryError(f"{starts[-1]} bytes of buffers") from None
        # A fault for every 4 KiB costs a function of 128 MiB a second on AWS Lambda's share of a
        # processor. Not every system or kernel has huge pages.
        with suppress(AttributeError, OSError):
            mapping.madvise(mmap.MADV_HUGEPAGE)
        pieces = [
            np.frombuffer(mapping, np.uint8, size, start)
            for size, start in zip(sizes, starts[:-1], strict=True)
        ]
        self.slots = [slot.data for slot in pieces[:slots]]
        accumulator, scratch, *bodies = pieces[slots:]
        self.bodies: list[Bytes] = bodies
        self.fold = FoldMemory(accumulator, scratch)
