"""Run a program on Linux as if it were on Windows or macOS.

    python other_systems.py win32 -m gradsharding --help

The simulation removes the modules and names that the system lacks, and shows its ``sys.platform``
to GradsSharding only, because the standard library and other packages still run on Linux. For
Windows it also provides ``msvcrt.locking``, rejects reserved characters in new file names, and
refuses to rename or delete a file that this process has open or memory-mapped, and to delete or
replace a read-only file.

It does not simulate path syntax, case-insensitive names, consoles, sockets or process creation.
``macos.py`` builds on it, and adds the rules of macOS.
"""

import errno
import mmap
import os
import re
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import types
from contextlib import suppress
from pathlib import Path

MISSING_ON_MACOS = {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity memfd_create pidfd_open pipe2 "
    "sched_setaffinity O_TMPFILE O_DIRECT",
    select: "epoll POLLRDHUP",
    mmap: "MADV_HUGEPAGE MAP_POPULATE",
    socket: "TCP_KEEPIDLE TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT",
}
ALSO_MISSING_ON_WINDOWS = {
    os: "pread pwrite preadv pwritev readv writev sendfile fchmod fchown chown getuid geteuid getgid "
    "waitid getpgid killpg setsid fork register_at_fork mkfifo statvfs sysconf lockf sync "
    "O_NOFOLLOW O_DIRECTORY O_CLOEXEC O_NONBLOCK O_SYNC",
    signal: "SIGHUP SIGKILL SIGPIPE SIGALRM SIGCHLD SIGQUIT SIGUSR1 SIGUSR2 SIGWINCH alarm setitimer "
    "pthread_sigmask sigwait",
    select: "poll POLLIN POLLHUP",
    mmap: "MAP_PRIVATE MAP_SHARED MAP_ANONYMOUS PROT_READ PROT_WRITE",
    socket: "AF_UNIX MSG_DONTWAIT",
}
MODULES_MISSING_ON_WINDOWS = ("fcntl", "resource", "pwd", "grp", "termios", "tty", "pty")


def command(system, *arguments):
    """Return the command line that runs ``python ARGUMENTS`` in the simulation. Skips elsewhere."""
    if sys.platform != "linux":
        import pytest

        pytest.skip("the simulation of other systems runs only on Linux")
    if system == "darwin":
        script = str(Path(__file__).with_name("macos.py"))
        return [sys.executable, "-P", script, sys.executable, *map(str, arguments)]
    return [sys.executable, "-P", __file__, system, *map(str, arguments)]


def _remove(names_by_module):
    for module, names in names_by_module.items():
        for name in names.split():
            vars(module).pop(name, None)


def _is_ours(namespace):
    name = namespace.get("__name__", "")
    if name == "__main__":  # some of our files are run by their path
        return "gradsharding" in namespace.get("__file__", "")
    if (
        name == "gradsharding._site.joining.command.process_job"
    ):  # it calls Windows itself: see `make windows`
        return False
    return name.startswith("gradsharding")


def _show_platform(system):
    class Sys(types.ModuleType):
        # Not a property: Python 3.14 may read a module's dictionary without consulting its class.
        def __getattribute__(self, name):
            if name != "platform":
                return super().__getattribute__(name)
            return system if _is_ours(sys._getframe(1).f_globals) else "linux"

    sys.__class__ = Sys


def _msvcrt():
    import fcntl  # Tests import this module on Windows too.

    module = types.ModuleType("msvcrt")
    module.LK_UNLCK, module.LK_NBLCK = 0, 2
    operations = {module.LK_UNLCK: fcntl.LOCK_UN, module.LK_NBLCK: fcntl.LOCK_EX | fcntl.LOCK_NB}

    def locking(descriptor, mode, _length):
        try:
            fcntl.flock(descriptor, operations[mode])
        except BlockingIOError:
            raise PermissionError(errno.EACCES, "Permission denied") from None

    module.locking = locking
    return module


def _disk_usage():
    """Return a ``shutil.disk_usage`` that works without ``os.statvfs``, as it does on Windows."""
    statvfs = os.statvfs

    def disk_usage(path):
        found = statvfs(path)
        total = found.f_blocks * found.f_frsize
        free = found.f_bavail * found.f_frsize
        return types.SimpleNamespace(total=total, used=total - free, free=free)

    return disk_usage


def _reject_if_in_use(path, directory=-1):
    base = Path.cwd() if directory in (-1, None) else Path(f"/proc/self/fd/{directory}").readlink()
    file = base / os.fsdecode(path)
    name = str(file.parent.resolve() / file.name)
    in_use = f" {name}\n" in Path("/proc/self/maps").read_text(encoding="utf-8")
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            in_use |= str(descriptor.readlink()) == name
    if in_use:
        raise PermissionError(errno.EACCES, "Sharing violation", os.fspath(path))


def _reject_if_read_only(path, directory):
    with suppress(FileNotFoundError):
        mode = os.lstat(path, dir_fd=None if directory == -1 else directory).st_mode
        if not mode & 0o200:
            raise PermissionError(errno.EACCES, "Access is denied", os.fspath(path))


def _enforce_windows_rules(event, arguments):
    if event == "os.remove":
        _reject_if_in_use(*arguments)
        _reject_if_read_only(*arguments)
    elif event == "os.rename":
        source, target, source_directory, target_directory = arguments
        _reject_if_in_use(source, source_directory)
        _reject_if_in_use(target, target_directory)
        _reject_if_read_only(target, target_directory)
    elif event in ("open", "os.mkdir") and not isinstance(arguments[0], int):
        path = os.fsdecode(arguments[0])
        if re.search(r'[<>:"|?*]', path) and not re.fullmatch("<.*>", path):
            raise OSError(errno.EINVAL, "Invalid argument", path)


def simulate(system):
    """Start the simulation in this process, for good. Import PyTorch or JAX first."""
    if system == "win32":
        import asyncio  # noqa: F401 - it chooses its implementation on import
    _remove(MISSING_ON_MACOS)
    tempfile._O_TMPFILE_WORKS = False  # decided on import
    subprocess._CAN_USE_PIDFD_OPEN = False  # likewise
    os.process_cpu_count = os.cpu_count  # likewise
    if system == "win32":
        shutil.disk_usage = _disk_usage()
        _remove(ALSO_MISSING_ON_WINDOWS)
        sys.modules.update(dict.fromkeys(MODULES_MISSING_ON_WINDOWS), msvcrt=_msvcrt())
        # Decided on import. The POSIX variant of rmtree needs O_NONBLOCK in newer Pythons.
        shutil._USE_CP_SENDFILE = shutil._use_fd_functions = False
        shutil._rmtree_impl = shutil._rmtree_unsafe
        sys.addaudithook(_enforce_windows_rules)
    _show_platform(system)


if __name__ == "__main__":
    _, system, option, program, *rest = sys.argv
    sys.argv = [program, *rest]
    # Their POSIX builds need names that are about to be removed.
    import concurrent.futures.thread  # noqa: F401
    import uuid  # noqa: F401

    simulate(system)
    if option == "-m":
        runpy.run_module(program, run_name="__main__")
    else:
        exec(program, {"__name__": "__main__"})
