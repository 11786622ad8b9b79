"""Measure the memory of a process with all its descendants."""

import os
import re
from collections import defaultdict
from pathlib import Path

# A position in /proc/PID/stat, counted after the command's name, which may contain spaces.
_PARENT = 1


def running_pids() -> set[int]:
    """List the processes of this machine."""
    return {int(entry.name) for entry in os.scandir("/proc") if entry.name.isdecimal()}


def tree_bytes(root: int, older: set[int]) -> int:
    """Add up the proportional set sizes, which divide each shared page among its processes.

    The processes that are ``older`` than the root are not read, which would slow the benchmark.
    """
    children = defaultdict(list)
    for pid in running_pids() - older:
        try:
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            continue  # The process has ended since the listing.
        children[int(fields[_PARENT])].append(pid)
    total = 0
    pending = [root]
    while pending:
        pid = pending.pop()
        total += _proportional_bytes(pid)
        pending += children[pid]
    return total


def _proportional_bytes(pid: int) -> int:
    try:
        summary = Path(f"/proc/{pid}/smaps_rollup").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return 0  # The process has ended since the listing.
    found = re.search(rb"^Pss: +([0-9]+) kB", summary, re.MULTILINE)
    return 0 if found is None else int(found[1]) * 1024
