"""Choose the folder for local reducers' temporary files.

A file on a tmpfs stays in memory. A cgroup would kill the reducer for it, and under RLIMIT_DATA it
would escape the cap. Many Linux distributions mount one at /tmp.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from gradsharding._coordinator.platforms.base import FunctionSpec, one_line
from gradsharding._coordinator.platforms.disk_advice import disk_need, or_more_memory
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

STANDARD_FOLDERS = ("/tmp", "/var/tmp")  # noqa: S108 - the files have no names

FULL_DISK_REMEDY = "free some space, set TMPDIR to a folder on another disk"

_IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs", "rootfs")


def candidate_folders() -> list[Path]:
    """List the folders to try, best first."""
    names = filter(None, (os.environ.get("TMPDIR"), *STANDARD_FOLDERS))
    return list(dict.fromkeys(Path(name).absolute() for name in names))


def first_on_disk(folders: Sequence[Path]) -> Path | None:
    """Return the first writable folder whose files do not count as memory."""
    return next((folder for folder in folders if not _why_unusable(folder)), None)


def no_folder_error(folders: Sequence[Path], function: FunctionSpec) -> RoundFailed:
    """Build the error for functions that need files, if ``first_on_disk`` has found no folder."""
    causes = ", ".join(f"{folder} {_why_unusable(folder)}" for folder in folders)
    remedy = or_more_memory("set TMPDIR to a writable folder on a disk", function)
    return RoundFailed(
        Reason.DISK_UNUSABLE, f"{disk_need(function)}, but {one_line(causes)}: {remedy}"
    )


def _why_unusable(folder: Path) -> str:
    """Return the end of a sentence about the folder, or an empty string if it is usable."""
    if not folder.is_dir():
        return "is not a folder"
    if not os.access(folder, os.W_OK | os.X_OK):
        return "is not writable"
    kind = _file_system(folder)
    return f"is in memory ({kind})" if kind in _IN_MEMORY else ""


def _file_system(folder: Path) -> str:
    """Return the type of a folder's file system, or an empty string if it is unknown.

    The device number identifies the mount also behind links, bind mounts and stacked mounts. For
    the format, see https://man7.org/linux/man-pages/man5/proc_pid_mountinfo.5.html.
    """
    try:
        mounts = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")
        device = folder.stat().st_dev
    except OSError:  # macOS has no /proc, and its temporary folders are on a disk
        return ""
    number = f"{os.major(device)}:{os.minor(device)}"
    for line in mounts.split("\n"):
        mount, _, source = line.partition(" - ")
        if mount.split(" ")[2:3] == [number]:
            return source.partition(" ")[0]
    return ""
