"""Choose when the C library returns freed memory to the system."""

import ctypes
import sys

# https://man7.org/linux/man-pages/man3/mallopt.3.html
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

_LARGE_BYTES = 1 << 20
_MAX_MMAP_THRESHOLD = 32 << 20
_MAX_KEPT_BYTES = 1 << 30


def release_large_blocks() -> None:
    """Fix glibc's thresholds, which otherwise grow with the largest block freed so far.

    After one 16 MiB header, each thread's heap could keep twice as much for reuse. There are up to
    eight heaps for each core of the node, whatever the container's limits are.
    """
    _set_thresholds(_LARGE_BYTES, 2 * _LARGE_BYTES)


def keep_freed_memory() -> None:
    """Let each task of a worker reuse the memory of the last one's arrays.

    Getting new pages from the kernel takes longer than copying a model into them.
    """
    _set_thresholds(_MAX_MMAP_THRESHOLD, _MAX_KEPT_BYTES)


def _set_thresholds(mapped_bytes: int, trimmed_bytes: int) -> None:
    if sys.platform != "linux":
        return
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):  # musl lacks it
        library.mallopt(_M_MMAP_THRESHOLD, mapped_bytes)
        library.mallopt(_M_TRIM_THRESHOLD, trimmed_bytes)
