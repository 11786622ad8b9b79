"""Measure the memory of a process with all its descendants."""

from __future__ import annotations

import os
from collections import defaultdict
from pathlib import Path

# Positions in /proc/PID/stat, counted after the command's name, which may contain spaces.
_PARENT = 1
_RESIDENT_PAGES = 21


def running_pids() -> set[int]:
    """List the processes of this machine."""
    return {int(entry.name) for entry in os.scandir("/proc") if entry.name.isdecimal()}


def tree_bytes(root: int, older: set[int]) -> int:
    """Add up the resident memory. A shared library counts once for each process that uses it.

    The processes that are ``older`` than the root are not read, which would slow the benchmark.
    """
    children = defaultdict(list)
    pages = {}
    for pid in running_pids() - older:
        try:
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            continue  # The process has ended since the listing.
        children[int(fields[_PARENT])].append(pid)
        pages[pid] = int(fields[_RESIDENT_PAGES])
    total = 0
    pending = [root]
    while pending:
        pid = pending.pop()
        total += pages.get(pid, 0)
        pending += children[pid]
    return total * os.sysconf("SC_PAGE_SIZE")
