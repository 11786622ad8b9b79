"""Let the store's data survive a power failure.

For each object, SeaweedFS appends to a volume, to that volume's index, and to one of eight LevelDB
journals. It syncs none of them, and its own ``fsync`` setting covers only the volume. After a power
failure, a journal could therefore name data that is lost, or lack an object that a later one needs.

Instead, the files get the attribute of ``chattr +S``, with which Linux syncs every write. It needs
no privileges, and new files inherit it: https://man7.org/linux/man-pages/man2/FS_IOC_SETFLAGS.2const.html
"""

import fcntl
import logging
import os
import sys
from array import array
from pathlib import Path

_log = logging.getLogger(__name__)

# From linux/fs.h, for x86-64 and arm64.
_FS_IOC_GETFLAGS = 0x80086601
_FS_IOC_SETFLAGS = 0x40086602
_FS_SYNC_FL = 0x8


def make_durable(data: Path) -> None:
    """Sync all writes in a folder, where the system supports that. No server may be using it."""
    if sys.platform != "linux":
        return
    try:
        data.mkdir(exist_ok=True)
        # The files of a copy, or of an earlier release's store, have not inherited the attribute.
        for path in (data, *data.rglob("*")):
            _sync_writes(path)
    except OSError as error:
        _log.info("the store in %s may not survive a power failure: %s", data, error)


def _sync_writes(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        flags = array("i", [0])
        fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, flags)
        if not flags[0] & _FS_SYNC_FL:
            flags[0] |= _FS_SYNC_FL
            fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, flags)
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
