"""Lock and replace files on Linux, macOS and Windows.

Windows cannot rename or delete a file that is open or memory-mapped, nor delete a read-only one.
"""

import errno
import hashlib
import os
import re
import shutil
import socket
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from gradsharding._shared.text import format_bytes
from gradsharding._site.model_files.file_errors import naming, retry_if_in_use, retry_if_stale

_SHARED_PARTIAL = re.compile(r"(.+)\.[0-9a-f]{8}\.partial")

_LINUX_ENOTSUPP = 524
_NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, _LINUX_ENOTSUPP)
"""How network and cluster file systems report that they have no locks."""

_lock_files: set[BinaryIO | socket.socket] = set()
_no_fork = threading.RLock()
"""Keeps other threads from forking between the opening of a lock file and its registration."""


class LockHeld(Exception):
    """Another process or thread holds the lock."""


class DiskFull(OSError):
    """A disk or quota is full. ``needed`` is the number of bytes to be written, or 0 if unknown."""

    needed: int = 0


if sys.platform == "win32":
    import msvcrt

    def _lock(file: BinaryIO) -> None:
        try:
            # The first byte, which need not exist.
            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        except PermissionError:
            raise LockHeld from None

    def _release(file: BinaryIO, path: Path) -> None:
        msvcrt.locking(file.fileno(), msvcrt.LK_UNLCK, 1)
        file.close()
        # Fails if the next holder has opened the file already. That holder will delete it.
        with suppress(PermissionError, FileNotFoundError):
            path.unlink()

else:
    import fcntl

    def _lock(file: BinaryIO) -> None:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockHeld from None
        except OSError as error:
            if error.errno not in _NO_LOCKS:
                raise
            raise OSError(
                error.errno,
                "The file system does not support locks. Use a folder on one that does, or have "
                "this one mounted with flock support",
                str(Path(file.name).parent),
            ) from None

    def _release(file: BinaryIO, path: Path) -> None:
        # Delete while locked, or this could delete the file of the next holder.
        remove_file(path)
        file.close()

    def _close_inherited_locks() -> None:
        # A forked child, such as a DataLoader's worker, would keep the locks of a killed parent.
        # Closing its copies leaves the parent's locks in place, which unlocking would not.
        _no_fork.release()
        while _lock_files:
            _lock_files.pop().close()

    os.register_at_fork(
        before=_no_fork.acquire,
        after_in_parent=_no_fork.release,
        after_in_child=_close_inherited_locks,
    )


@contextmanager
def _open_lock_file(path: Path) -> Iterator[BinaryIO]:
    with _no_fork:
        file = path.open("ab", buffering=0)
        _lock_files.add(file)
    try:
        yield file
    finally:
        file.close()
        _lock_files.discard(file)


@contextmanager
def exclusive_lock(path: Path) -> Iterator[None]:
    """Hold a lock file without waiting for it, and delete it afterwards.

    The operating system releases the lock of a killed process, so a leftover file is harmless.
    A forked child does not inherit the lock.

    Raises:
        LockHeld: Another process or thread holds the lock.
        OSError: The file cannot be created, or its file system has no locks.
    """
    while True:
        with _open_lock_file(path) as file:
            _lock(file)
            # The previous holder may have deleted the file after it was opened here.
            try:
                is_current = os.path.samestat(os.fstat(file.fileno()), path.stat())
            except FileNotFoundError:
                is_current = False
            if is_current:
                try:
                    yield
                finally:
                    if not file.closed:  # a forked child must not delete its parent's file
                        _release(file, path)
                return


@contextmanager
def best_available_lock(path: Path) -> Iterator[bool]:
    """Hold an ``exclusive_lock``, and yield whether the file system has locks.

    If it has none, Linux still excludes the other processes of this machine.

    Raises:
        LockHeld: Another process or thread holds the lock.
        OSError: The file cannot be created.
    """
    with ExitStack() as stack:
        has_locks = True
        is_new = not os.path.lexists(path)
        try:
            retry_if_stale(lambda: stack.enter_context(exclusive_lock(path)), path)
        except OSError as error:
            if error.errno not in _NO_LOCKS:
                raise
            has_locks = False
            # Locks may work on another machine, and deleting its file would cancel its lock.
            if is_new:
                remove_file(path)
            if sys.platform == "linux":
                stack.enter_context(_machine_lock(path))
        yield has_locks


@contextmanager
def _machine_lock(path: Path) -> Iterator[None]:
    """Occupy a name among Linux's abstract sockets, without accepting connections.

    Unlike a marker file, the name is free again once its process is killed, as Slurm's jobs are.
    See https://man7.org/linux/man-pages/man7/unix.7.html.
    """
    folder = path.parent.stat()
    identity = os.fsencode(f"{folder.st_dev} {folder.st_ino} {path.name}")
    with _no_fork:
        holder = socket.socket(socket.AF_UNIX)
        _lock_files.add(holder)
    try:
        try:
            holder.bind(f"\0gradsharding-{hashlib.sha256(identity).hexdigest()}")
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise LockHeld from None
            raise
        yield
    finally:
        holder.close()
        _lock_files.discard(holder)


@contextmanager
def replacing(
    path: Path, *, sync: bool = True, spare: Path | None = None, is_shared: bool = False
) -> Iterator[BinaryIO]:
    """Write a file that replaces ``path`` atomically, unless the block raises.

    Args:
        path: The file to replace.
        sync: Make the content durable first.
        spare: A file of the same file system to use up. Overwriting its cached pages takes a
            fraction of the CPU time of allocating new ones.
        is_shared: Whether other processes may write ``path`` at the same time. Each then has its
            own temporary file, and the last to finish wins. Otherwise the temporary name is
            fixed, so that the next writer reuses what a killed one left.
    """
    file: BinaryIO
    if spare is not None:
        partial = spare
        file = partial.open("r+b")
    elif is_shared:
        # Not the process ID, which ranks in containers or on other machines may share.
        partial = path.with_name(f"{path.name}.{os.urandom(4).hex()}.partial")
        file = partial.open("xb")
    else:
        partial = path.with_name(f"{path.name}.partial")
        file = partial.open("wb")
    try:
        with naming(path), file:
            yield file
            file.flush()
            if spare is not None:
                file.truncate()
            if sync:
                os.fsync(file.fileno())
        replace_file(partial, path)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise


def intended_name(name: str) -> str | None:
    """Return the name that a temporary file of a shared ``replacing`` was to get, or else None."""
    match = _SHARED_PARTIAL.fullmatch(name)
    return None if match is None else match[1]


def flush_folder(folder: Path) -> None:
    """Make a folder's new names durable, except on Windows and on mounts that cannot sync one."""
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


@contextmanager
def explain_full_disk(
    path: Path, purpose: str, remedy: str = "Free some space", needed: int = 0
) -> Iterator[None]:
    """Explain the error of a full disk, and name the path in any error that names no file.

    Args:
        path: The file or folder that the block writes.
        purpose: Completes "No space left", such as ``for the download``.
        remedy: What to do, as a sentence without its period.
        needed: The bytes that the block writes. A nested block's larger figure is kept.

    Raises:
        DiskFull: The block failed with ENOSPC or EDQUOT.
    """
    try:
        with naming(path):
            yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        if isinstance(error, DiskFull):
            needed = max(needed, error.needed)
        problem = "No space left" if error.errno == errno.ENOSPC else "No disk quota left"
        amount = f" (at least {format_bytes(needed)} needed)" if needed else ""
        explained = DiskFull(error.errno, f"{problem} {purpose}{amount}. {remedy}", str(path))
        explained.needed = needed
        raise explained from None


def allow_deletion(path: Path) -> None:
    """On Windows, make a file or a folder's files writable, so that they can be deleted or replaced.

    Files that were restored from a backup, or copied from a cache, are often read-only.
    """
    if sys.platform == "win32" and not path.is_symlink():
        for file in [path, *path.rglob("*")] if path.is_dir() else [path]:
            with suppress(OSError):  # deleting it reports the problem
                mode = file.lstat().st_mode
                if stat.S_ISREG(mode) and not mode & stat.S_IWUSR:
                    file.chmod(mode | stat.S_IWUSR)


def remove_path(path: Path) -> None:
    """Delete a file, link or folder if it exists, even if it is read-only or briefly in use."""
    retry_if_in_use(lambda: remove_at_once(path), "delete", path)


def remove_at_once(path: Path) -> None:
    """Make one attempt at ``remove_path``, for a file that is not worth waiting for."""
    allow_deletion(path)
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


def remove_file(path: Path) -> None:
    """Delete a file or link like ``remove_path``, but never a folder."""
    allow_deletion(path)
    retry_if_in_use(lambda: path.unlink(missing_ok=True), "delete", path)


def replace_file(source: Path, target: Path) -> Path:
    """Rename a closed file over ``target`` atomically, or move a folder, and return ``target``.

    Raises:
        PermissionError: On Windows, one of the files stayed open for 30 seconds.
    """
    if sys.platform == "win32" and target.is_dir():
        return source.replace(target)  # fails like a file in use, but waiting would not help
    return retry_if_in_use(lambda: source.replace(target), "replace", target)


def sha256_of(file: Path) -> str | None:
    """Hash a file. Returns None if it does not exist."""
    try:
        with naming(file), file.open("rb") as opened:
            return hashlib.file_digest(opened, "sha256").hexdigest()
    except FileNotFoundError:
        return None
