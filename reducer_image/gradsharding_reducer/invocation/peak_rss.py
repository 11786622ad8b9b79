"""Read this process's resident memory and its peak. macOS reports only the peak."""

import sys
from contextlib import suppress
from pathlib import Path


def reset() -> None:
    """Reset the peak, if the kernel allows it (gVisor and macOS do not).

    A process that serves many invocations calls this before it decodes each task.
    """
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_text("5")


def read() -> int:
    """Return the peak in bytes, or 0 if the kernel does not report it."""
    if sys.platform == "darwin":
        import resource  # Windows lacks it

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # bytes, unlike on Linux
    return _status("VmHWM:")


def anonymous() -> int:
    """Return the resident bytes that are not backed by files, or 0 if the kernel omits them."""
    return _status("RssAnon:")


def reserved() -> int:
    """Return the bytes that count toward RLIMIT_DATA, or 0 if the kernel omits them."""
    return _status("VmData:")


def _status(field: str) -> int:
    with suppress(OSError):
        for line in Path("/proc/self/status").read_text().splitlines():
            if line.startswith(field):
                return int(line.split()[1]) * 1024
    return 0
