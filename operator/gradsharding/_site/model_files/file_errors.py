"""Outlast the passing errors of a file system, and add a path to those that have none."""

import errno
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

_STALE_PAUSES = (0.05, 1.0, 4.0, 10.0)
"""Seconds between attempts. They are few, because an attempt may be a whole transfer."""

_IN_USE_PAUSES = (0.05, 0.15, 0.3, 0.5, *[1.0] * 29)
"""Seconds between attempts. A virus scanner keeps a new file open until it has read all of it."""


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """Name ``path`` in a system error that has no path, such as that of a read or a lock."""
    try:
        yield
    except OSError as error:
        # Our own subclass has a complete message, and EPIPE comes from printing the progress.
        is_of_system = type(error).__module__ == "builtins"
        if is_of_system and error.errno not in (None, errno.EPIPE) and error.filename is None:
            error.filename = str(path)
        raise


def retry_if_stale[T](step: Callable[[], T], path: Path) -> T:
    """Repeat a step that meets a stale file handle. It must reopen its files in each attempt.

    NFS reports one when another machine has replaced a file, or its server has failed over.
    ``path`` is the file or folder that the step works on.
    """
    with naming(path):
        for pause in _STALE_PAUSES:
            try:
                return step()
            except OSError as error:
                if error.errno != errno.ESTALE:
                    raise
            time.sleep(pause)
        return step()


def retry_if_in_use[T](change: Callable[[], T], verb: str, path: Path) -> T:
    """Repeat a deletion or a rename while Windows finds the file open, or its handle is stale.

    Raises:
        PermissionError: On Windows, the file stayed open for 30 seconds.
    """
    pauses = iter(_IN_USE_PAUSES)
    while True:
        try:
            return retry_if_stale(change, path)
        except OSError as error:
            if not _is_in_use(error):
                raise
            pause = next(pauses, None)
            if pause is None:
                raise PermissionError(
                    errno.EACCES,
                    f"Cannot {verb} a file that is open, memory-mapped or read-only. "
                    "Close it in every program and retry",
                    str(path),
                ) from error
        time.sleep(pause)


def _is_in_use(error: OSError) -> bool:
    # If its reader allowed the deletion, a file may stay in its folder until it is closed.
    is_blocked = isinstance(error, PermissionError) or error.errno == errno.ENOTEMPTY
    return is_blocked and sys.platform == "win32"
