"""Find and stop every process of one run of a command, on Linux and macOS.

Launchers such as torchrun give each worker its own session. Once the launcher has died, only the
environment that a worker inherited still ties it to the run, so each run has a variable with a
unique value.

This file also runs as a script after ``join`` was killed, so it imports only the standard library.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

RUN_VARIABLE = "GRADSHARDING_RUN"

_PAUSE_SECONDS = 0.05
_KILL_SECONDS = 10.0
"""How long to wait after SIGKILL. A process that is stuck in a driver may never end."""


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int | None
    has_mark: bool


class ProcessTree:
    """The processes whose ``variable`` is the run's ID, any leader's session, and their descendants."""

    def __init__(self, leader: int | None, run_id: str, variable: str = RUN_VARIABLE) -> None:
        self._leader = leader
        self._mark = f"{variable}={run_id}".encode()
        self._known: set[int] = set()
        """The processes of the last search, which still belong to the run if their parent ends."""

    def stop(self, grace_seconds: float) -> None:
        """Send SIGTERM, and kill what is left after ``grace_seconds``."""
        self._signal(self._find(), signal.SIGTERM)
        deadline = time.monotonic() + grace_seconds
        while self._find() and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL until no process is left, because one may have been starting another."""
        if sys.platform != "win32":
            deadline = time.monotonic() + _KILL_SECONDS
            while self._signal(self._find(), signal.SIGKILL) and time.monotonic() < deadline:
                time.sleep(_PAUSE_SECONDS)

    def _find(self) -> list[_Process]:
        processes = _live_processes(self._mark)
        pids = {
            process.pid
            for process in processes
            if process.has_mark or process.pid in self._known or self._is_with_leader(process)
        }
        while children := {process.pid for process in processes if process.parent in pids} - pids:
            pids |= children
        self._known = pids
        return [process for process in processes if process.pid in pids]

    def _is_with_leader(self, process: _Process) -> bool:
        return self._leader is not None and self._leader in (process.group, process.session)

    def _signal(self, processes: list[_Process], number: int) -> bool:
        """Signal each process once, and return whether there were any."""
        if sys.platform != "win32" and self._leader is not None:
            # This also works where processes cannot be listed.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._leader, number)
        for process in processes:
            if process.group != self._leader:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(process.pid, number)
        return bool(processes)


def _live_processes(mark: bytes) -> list[_Process]:
    """List all processes but zombies, which stay forever in a container without an init process."""
    if Path("/proc/self/stat").exists():
        return _read_proc(mark)
    try:
        listing = subprocess.run(
            ["/bin/ps", "-A", "-E", "-ww", "-o", "pid=,ppid=,pgid=,stat=,command="],
            capture_output=True,
            check=False,
        )
    except OSError:
        return []
    return parse_ps(listing.stdout, mark)


def _read_proc(mark: bytes) -> list[_Process]:
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            state, parent, group, session, *_ = fields
            if state != b"Z":
                has_mark = mark in _environment(folder)
                pid = int(folder.name)
                found.append(_Process(pid, int(parent), int(group), int(session), has_mark))
    return found


def _environment(folder: Path) -> list[bytes]:
    try:
        return (folder / "environ").read_bytes().split(b"\0")
    except OSError:  # another user's process
        return []


def parse_ps(listing: bytes, mark: bytes) -> list[_Process]:
    """Parse the output of macOS's ``ps``, which appends the environment to each command."""
    found = []
    for line in listing.splitlines():
        with suppress(ValueError):
            pid, parent, group, state, *words = line.split()
            if not state.startswith(b"Z"):
                found.append(_Process(int(pid), int(parent), int(group), None, mark in words))
    return found


if __name__ == "__main__":
    _leader, _run_id, _variable = sys.argv[1:]
    ProcessTree(int(_leader) if _leader else None, _run_id, _variable).kill()
