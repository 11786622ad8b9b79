"""Run a server for as long as the parent lives: ``python supervisor.py FILE[:FILE...] COMMAND...``.

The parent holds the other end of standard input. When that closes, on purpose or because the parent
was killed, the server gets SIGTERM, then SIGKILL after a grace period, and the named files (its
leftover sockets) are deleted. If the supervisor itself is killed, the kernel kills the server, or on
macOS a shell does. This file is run by its path and needs only the standard library.
"""

import contextlib
import ctypes
import os
import select
import signal
import subprocess
import sys
import threading
from pathlib import Path

GRACE_SECONDS = 2.0
"""Time allowed for a clean exit. SeaweedFS would wait 15 s for an internal stream, but has written
all data by then."""

_PR_SET_PDEATHSIG = 1

_GUARD = "read line; kill -s KILL 0"
"""Kills its own process group at the end of its input."""


def main(left_behind: str, command: list[str]) -> int:
    """Run the server and return its ``Popen.returncode``."""
    libc = ctypes.CDLL(None)

    ignored = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def exit_with_parent() -> None:
        for number in ignored:
            signal.signal(number, signal.SIG_DFL)
        if sys.platform != "darwin":
            libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)

    for number in ignored:
        signal.signal(number, signal.SIG_IGN)  # only the end of standard input stops the server
    guard = _start_guard()
    try:
        # Use a new process group, so that the server's children exit with it. preexec_fn is safe
        # because this process has one thread.
        server = subprocess.Popen(  # noqa: S603
            command,
            stdin=subprocess.DEVNULL,
            process_group=guard.pid if guard else 0,
            preexec_fn=exit_with_parent,
        )
        group = guard.pid if guard else server.pid
        select.select([sys.stdin.fileno(), _closed_at_exit(server)], [], [])
        signal_group(group, signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            server.wait(GRACE_SECONDS)
        signal_group(group, signal.SIGKILL)
        return server.wait()
    finally:
        if guard is not None:
            guard.communicate()
        for file in filter(None, left_behind.split(":")):
            with contextlib.suppress(PermissionError):  # another user's server has the port
                Path(file).unlink(missing_ok=True)


def _start_guard() -> subprocess.Popen[bytes] | None:
    """On macOS, which has no ``prctl``, start a process group that dies with this process.

    The shell inherits the ignored signals, so the group has a live member until it is killed. macOS
    refuses to signal a group of zombies.
    """
    if sys.platform == "darwin":
        return subprocess.Popen(["/bin/sh", "-c", _GUARD], stdin=subprocess.PIPE, process_group=0)  # noqa: S603
    return None


def _closed_at_exit(child: subprocess.Popen[bytes]) -> int:
    """Return a pipe that closes when a child exits. conda's Python has no ``os.pidfd_open``."""
    readable, writable = os.pipe()

    def watch() -> None:
        with contextlib.suppress(ChildProcessError):  # already reaped
            os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        os.close(writable)

    threading.Thread(target=watch, daemon=True).start()
    return readable


def signal_group(group: int, number: int) -> None:
    """Send a signal to a process group, if any of it is still running."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, number)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]) != 0)
