"""Run a Python program with a share of a processor: ``python -I quota.py FOLDER SHARE PROGRAM...``

What the program imports is loaded before, with all the processor there is: AWS Lambda gives a whole one
while a function starts, whatever its memory
(https://serverlessland.com/content/service/lambda/guides/effectively-running-java-on-serverless/init-heavy-lifting).
FOLDER is where a cgroup of the processor controller may be made, as ``folder`` finds it. The quota counts
in periods of 20 ms, as Lambda's does. Who started it calls ``sweep`` when the program has ended.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import sys
from pathlib import Path

PERIOD = 20_000
"""Microseconds."""

_LEAST = 1_000
"""Microseconds: the smallest quota that the kernel takes."""

_NAME = "gradsharding-bench-"


def folder() -> Path | None:
    """Where this process may make cgroups of the processor controller; None where it may not.

    Version 1 only. In version 2 a process has one cgroup for all controllers, which is the one of
    its memory cap, and that does not pass this controller on.
    """
    for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines():
        _, controllers, path = line.split(":", 2)
        if "cpu" in controllers.split(","):
            for mount in (f"/sys/fs/cgroup/{controllers}", "/sys/fs/cgroup/cpu"):
                own = Path(mount, path.lstrip("/"))
                if os.access(own, os.W_OK) and (own / "cpu.cfs_quota_us").exists():
                    return own
    return None


def sweep(parent: Path) -> None:
    """Remove the cgroups of commands that have ended; that of one which lives may be empty still."""
    for cgroup in parent.glob(f"{_NAME}*"):
        if not Path("/proc", cgroup.name.removeprefix(_NAME)).exists():
            with contextlib.suppress(OSError):
                cgroup.rmdir()


def main(arguments: list[str]) -> None:
    """Run the program twice: for its imports alone, and in the quota as what it is."""
    parent, share, *sys.argv = arguments
    sys.path.insert(0, str(Path(sys.argv[0]).parent))
    runpy.run_path(sys.argv[0], run_name="imports")
    join(parent, float(share))
    runpy.run_path(sys.argv[0], run_name="__main__")


def join(parent: str, share: float) -> None:
    """Put this process into a new cgroup with the quota."""
    cgroup = Path(parent, f"{_NAME}{os.getpid()}")
    cgroup.mkdir()
    (cgroup / "cpu.cfs_period_us").write_text(str(PERIOD))
    (cgroup / "cpu.cfs_quota_us").write_text(str(max(_LEAST, round(share * PERIOD))))
    (cgroup / "cgroup.procs").write_text("0")


if __name__ == "__main__":
    main(sys.argv[1:])
