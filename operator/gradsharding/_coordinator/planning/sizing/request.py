"""The input of a sizing decision, and the bounds that follow from it on any platform."""

from bisect import bisect_right
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil

from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.pace import Pace
from gradsharding.api.platforms import DEFAULT_PLATFORM, Capabilities
from gradsharding_reducer.task import BLOCK


@dataclass(frozen=True, kw_only=True)
class SizingRequest(memory.Footprint):
    """A pass over ``size`` bytes of data by ``shards`` functions, with their limits.

    Attributes:
        min_part: The store's minimum part size.
        density: The updates' mean stored size per canonical byte, if some are encoded.
        patched_part: The part size of a round with a patch, which is not open to choice.
        largest_file: The data size of the largest file, if the output is split into files.
        allows_files: Whether parts that exceed the memory may go to temporary files.
        has_parts_in_files: Whether they do. ``refusal.within_limits`` decides that.
        decode_seconds: The CPU time per decoded byte, if native kernels are assumed.
    """

    size: int
    shards: int
    memory_mib: int
    timeout_seconds: int
    platform: Capabilities = DEFAULT_PLATFORM
    min_part: int = memory.MIN_PART
    density: float | None = None
    patched_part: int | None = None
    largest_file: int | None = None
    allows_files: bool = False
    has_parts_in_files: bool = False
    decode_seconds: float | None = None

    @cached_property
    def least_part(self) -> int:
        """The smallest part that the store accepts for this output."""
        return self.patched_part or memory.least_part(self.size + self.header_bytes, self.min_part)

    @property
    def fixed_part(self) -> int | None:
        """The part size, if it is not open to choice. Longer parts would need more disk space."""
        return self.least_part if self.has_parts_in_files else self.patched_part

    @cached_property
    def shard_bytes(self) -> int:
        """The output bytes of one function, which writes at least one part."""
        return max(self.least_part, -(-(self.size + self.header_bytes) // self.shards))

    @cached_property
    def tile_bytes(self) -> int:
        """The size of the tiles or quantization blocks that a read must not split, or 0."""
        if self.patched_part:
            return 8 * BLOCK
        return self.method.least_range_bytes

    @cached_property
    def pace(self) -> Pace:
        """The speed that the functions reliably reach."""
        method = self.method
        sources = self.sources
        transferred = None if self.density is None else sources * self.density + method.beside
        calculated = ceil(method.calculation(sources))
        on_disk = self.bodies if self.has_parts_in_files else 0.0
        objects = sources + method.beside
        return Pace(self.platform, objects, calculated, transferred, on_disk, self.decode_seconds)

    def bytes_within(self, seconds: float) -> int:
        """Return the longest part or block that a function processes in less than ``seconds``."""
        return self.pace.longest(self.memory_mib, seconds)

    def spare_bytes(self, sizing: memory.Sizing) -> int:
        """Return the usable memory that a sizing leaves, which is negative if it does not fit."""
        return memory.usable(self.memory_mib) - self._peak(sizing)

    def _peak(self, sizing: memory.Sizing) -> int:
        if self.has_parts_in_files:
            sizing = replace(sizing, has_parts_in_files=True)
        return self.predict_peak(sizing)

    def max_prefetch(self, part_bytes: int, range_bytes: int, is_streamed: bool = False) -> int:
        """Return the largest prefetch that fits in memory, or 0 if none does."""
        return bisect_right(
            range(1, memory.MAX_PREFETCH + 1),
            memory.usable(self.memory_mib),
            key=lambda prefetch: self._peak(
                memory.Sizing(part_bytes, range_bytes, prefetch, is_streamed)
            ),
        )

    def even_range(self, part_bytes: int, range_bytes: int) -> int:
        """Return a range size of at most ``range_bytes`` that divides the part into equal reads.

        With tile alignment, the part may be one tile longer and each read one tile shorter.
        """
        tile = self.tile_bytes
        reads = -(-(part_bytes + tile) // (range_bytes - tile))
        even = -(-(part_bytes + tile) // reads) + tile
        return min(range_bytes, memory.aligned(even + 4095))
