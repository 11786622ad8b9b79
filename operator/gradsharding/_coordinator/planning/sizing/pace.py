"""Conservative estimates of how long a function takes per part, for checking timeouts."""

from bisect import bisect_left
from dataclasses import dataclass
from math import ceil

from gradsharding._coordinator.planning.sizing.memory import MAX_TIMEOUT_SECONDS
from gradsharding.api.platforms import Capabilities

BYTES_PER_SECOND = 50 * 10**6
"""Read throughput that a function reliably reaches. One S3 connection gives 60-90 MB/s."""

CPU_SECONDS = 3e-9
"""CPU seconds to read a byte over TLS and fold it: the highest value measured, with numpy folds
and a small share of a slow CPU. The planner cannot know whether a reducer has native kernels."""

KERNEL_SECONDS = 1.2e-9
"""CPU seconds in which native kernels decode and fold a value: ``XEON``'s highest, for Int1."""


def sure_rate(memory_mib: int, platform: Capabilities) -> float:
    """Return the bytes per second that a function reliably reads and folds."""
    return min(BYTES_PER_SECOND, platform.share(memory_mib) / CPU_SECONDS)


@dataclass(frozen=True, slots=True)
class Pace:
    """The speed of functions that read the same range of several ``objects``.

    ``calculated`` is their computation time, expressed as additional objects read with a whole CPU.
    ``transferred`` is their stored size as a multiple of the range, if some are encoded.
    ``on_disk`` is what they keep in temporary files, also as a multiple of the range.
    ``decode_seconds`` is their CPU time per decoded byte, if they are assumed to have native kernels.
    """

    platform: Capabilities
    objects: int
    calculated: int
    transferred: float | None = None
    on_disk: float = 0.0
    decode_seconds: float | None = None

    def least_timeout(self, memory_mib: int, length: int) -> int:
        """Return the shortest timeout of which a part of this length takes less than half."""
        return self._readings(memory_mib) * length * 2 // BYTES_PER_SECOND + 1

    def longest(self, memory_mib: int, seconds: float) -> int:
        """Return the size of the largest part that takes less than ``seconds``."""
        return (int(seconds * BYTES_PER_SECOND) - 1) // self._readings(memory_mib)

    def least_memory(self, length: int) -> int:
        """Return the smallest memory in MiB at which a part of this length fits some timeout.

        If none does, return the memory at which functions are fastest. Return 0 if memory does not
        affect speed on this platform.
        """
        fastest = self.platform.mib_per_processor
        if fastest is None:
            return 0
        memories = range(1, fastest)
        return 1 + bisect_left(
            memories, True, key=lambda mib: self.least_timeout(mib, length) <= MAX_TIMEOUT_SECONDS
        )

    def _readings(self, memory_mib: int) -> int:
        """Express the total work as a number of objects read at ``BYTES_PER_SECOND``."""
        reading = self.objects * BYTES_PER_SECOND / sure_rate(memory_mib, self.platform)
        if self.transferred is not None:
            # Fewer bytes save network time, but decoding is assumed to use the CPU time saved.
            cpu = BYTES_PER_SECOND * CPU_SECONDS / self.platform.share(memory_mib)
            folded = max(self.objects, self.transferred)
            if self.decode_seconds is not None:
                decoding = self.objects * self.decode_seconds / CPU_SECONDS
                folded = min(folded, self.transferred + decoding)
            reading = max(self.transferred, cpu * folded)
        reading += self.on_disk * BYTES_PER_SECOND / sure_rate(memory_mib, self.platform)
        return ceil(reading + self.calculated / self.platform.share(memory_mib))
