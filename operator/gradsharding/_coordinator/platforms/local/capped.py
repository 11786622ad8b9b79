"""Run a command under a memory cap, and have the kernel kill it if its owner dies.

    python -I -S capped.py OWNER KIND LIMIT COMMAND...

KIND ``rlimit-data`` sets RLIMIT_DATA to LIMIT bytes. KIND ``none`` is for macOS, and only disables
core files. Other kinds join the cgroup at the path LIMIT.

This is a separate program because the setup must happen in the child, and Python is not safe to run
between fork and exec of a threaded process. It delays every reducer, so it avoids slow imports such
as ``pathlib`` and ``signal``.
"""

import ctypes
import os
import sys

RLIMIT_KIND = "rlimit-data"
UNCAPPED_KIND = "none"
NOT_STARTED = 125
"""The exit status if the command could not be started, as in env(1) and timeout(1)."""

PR_SET_PDEATHSIG = 1
SIGKILL = 9


def main(arguments: list[str]) -> None:
    """Exec the command. On failure, write a line to stderr and exit with NOT_STARTED."""
    import resource  # Windows lacks it, and imports this module for its constants

    owner, kind, limit, *command = arguments
    if kind != UNCAPPED_KIND:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0)
    if os.getppid() != int(owner):  # the owner died before prctl took effect
        sys.exit(NOT_STARTED)
    try:
        if kind != UNCAPPED_KIND:
            # If the machine runs out of memory, kill a reducer first: it will be retried.
            _write("/proc/self/oom_score_adj", "1000")
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core file would hold signed URLs
        if kind == RLIMIT_KIND:
            resource.setrlimit(resource.RLIMIT_DATA, (int(limit), int(limit)))
        elif kind != UNCAPPED_KIND:
            _write(f"{limit}/cgroup.procs", "0")
        os.execv(command[0], command)  # noqa: S606  (the command is the platform's own)
    except OSError as error:
        sys.stderr.write(f"cannot start with the memory cap ({kind}): {error}\n")
        sys.exit(NOT_STARTED)


def _write(path: str, text: str) -> None:
    with open(path, "wb") as file:  # noqa: PTH123 - see the module docstring
        file.write(text.encode())


if __name__ == "__main__":
    main(sys.argv[1:])
