"""Run a Python program under a CPU quota: ``python -I quota.py FOLDER SHARE PROGRAM...``

The program's imports load before the quota applies, because Lambda initializes every function with a full core
(https://serverlessland.com/content/service/lambda/guides/effectively-running-java-on-serverless/init-heavy-lifting).

FOLDER is the parent cgroup that ``folder`` returns. As on Lambda, the quota applies in periods of 20 ms. The
caller runs ``sweep`` after the program exits.
"""

import contextlib
import os
import runpy
import sys
from pathlib import Path

PERIOD = 20_000
"""Microseconds."""

_MIN_QUOTA = 1_000
"""The smallest quota that the kernel accepts, in microseconds."""

_NAME = "gradsharding-bench-"


def folder() -> Path | None:
    """Return a writable cgroup of the CPU controller, if there is one.

    Only cgroup v1 works. In v2 a process has one cgroup for all controllers, and the cgroup of its memory
    cap does not delegate the CPU controller.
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
    """Remove the cgroups of exited processes. A live process may not have joined its cgroup yet."""
    for cgroup in parent.glob(f"{_NAME}*"):
        if not Path("/proc", cgroup.name.removeprefix(_NAME)).exists():
            with contextlib.suppress(OSError):
                cgroup.rmdir()


def main(arguments: list[str]) -> None:
    """Load the program's imports, join the quota, then run the program."""
    parent, share, *sys.argv = arguments
    sys.path.insert(0, str(Path(sys.argv[0]).parent))
    runpy.run_path(sys.argv[0], run_name="imports")
    join(parent, float(share))
    runpy.run_path(sys.argv[0], run_name="__main__")


def join(parent: str, share: float) -> None:
    """Move this process into a new cgroup with the quota."""
    cgroup = Path(parent, f"{_NAME}{os.getpid()}")
    cgroup.mkdir()
    (cgroup / "cpu.cfs_period_us").write_text(str(PERIOD))
    (cgroup / "cpu.cfs_quota_us").write_text(str(max(_MIN_QUOTA, round(share * PERIOD))))
    (cgroup / "cgroup.procs").write_text("0")


if __name__ == "__main__":
    main(sys.argv[1:])
