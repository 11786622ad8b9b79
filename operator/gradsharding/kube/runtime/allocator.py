"""Make the C library return large blocks to the system as soon as they are freed."""

import ctypes
import sys

# https://man7.org/linux/man-pages/man3/mallopt.3.html
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

_LARGE_BYTES = 1 << 20


def release_large_blocks() -> None:
    """Fix glibc's thresholds, which otherwise grow with the largest block freed so far.

    After one 16 MiB header, each thread's heap could keep twice as much for reuse. There are up to
    eight heaps for each core of the node, whatever the container's limits are.
    """
    if sys.platform != "linux":
        return
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):  # musl lacks it
        library.mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        library.mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BYTES)
