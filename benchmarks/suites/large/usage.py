"""Sample the memory and the disk space that a running process uses."""

import contextlib
import os
import re
from pathlib import Path

INTERVAL_SECONDS = 0.02
"""The kernel records the peak of neither anonymous memory nor a folder, so both are sampled."""


def anonymous_bytes(status: Path) -> int:
    """Return the resident memory that no file backs, from a process's status. 0 if it has ended."""
    try:
        text = status.read_text()
    except FileNotFoundError, ProcessLookupError:
        return 0
    sizes = re.findall(r"^Rss(?:Anon|Shmem):\s*(\d+) kB", text, re.MULTILINE)
    return 1024 * sum(map(int, sizes))


def disk_bytes(folder: Path, pid: int) -> int:
    """Return the space of a folder's files, including deleted ones that the process holds open."""
    paths = [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]
    # The process may end, and any file may vanish, between the listing and its use.
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if descriptor.readlink().is_relative_to(folder):
                    paths.append(descriptor)
    blocks_by_inode = {}
    for path in paths:
        with contextlib.suppress(OSError):
            status = path.stat()
            blocks_by_inode[status.st_ino] = status.st_blocks
    return 512 * sum(blocks_by_inode.values())
