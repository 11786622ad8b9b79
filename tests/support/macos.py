"""Run Python on Linux under the rules of macOS: ``python macos.py EXECUTABLE ARGUMENTS...``.

EXECUTABLE becomes ``sys.executable``. With the script that ``install`` writes, the rules therefore
hold in child processes too, even in isolated ones and those that a shell starts.

Besides the names that ``other_systems`` removes, the rules and their sources are:

- There is no /proc or /sys, no ``prctl`` or ``malloc_trim``, and no loader for our Linux kernels.
- ``select.poll`` may be missing (CPython, ``select_have_broken_poll``).
- ``ru_maxrss`` counts bytes (XNU, kern_resource.c).
- ``killpg`` fails with EPERM on a group of zombies (XNU, ``killpg1``).
- ``ps -E`` omits the environment of the system's own programs (XNU, ``sysctl_procargsx``).
- A process may open 256 files (``NOFILE`` in sys/param.h).
- The path of a Unix socket has fewer than 104 bytes (``sun_path`` in sys/un.h).

What macOS allows, but we must not rely on, raises ``Unreliable``:

- Running Python in the fork of a process that may have used system APIs (the docs of ``os.fork``).
- A low-water mark, which XNU lowers to the size of the receive buffer (``sosetopt``).
- RLIMIT_DATA as a cap on resident memory.

The kernel, the file system and native programs such as SeaweedFS remain those of Linux.
"""

import errno
import os
import resource
import runpy
import select
import shlex
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

OPEN_FILES = 256
SOCKET_PATH_BYTES = 104

_PROC = Path("/dev/../proc")
"""A spelling that the simulation does not hide from itself."""

_PS = ["/bin/ps", "-A", "-E", "-ww", "-o", "pid=,ppid=,pgid=,stat=,command="]

_PYTHON = """#!/bin/sh
flags=-P
while [ "$1" = -I ] || [ "$1" = -S ] || [ "$1" = -P ] || [ "$1" = -u ]; do
    flags="$flags $1"
    shift
done
exec {python} $flags {simulation} "$0" "$@"
"""


class Unreliable(BaseException):
    """No ``except Exception`` of the product can swallow it."""


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    state: bytes


def install(folder):
    """Write a ``python`` into the folder that runs under these rules, and return its path."""
    python = folder / "python"
    python.write_text(
        _PYTHON.format(python=shlex.quote(sys.executable), simulation=shlex.quote(__file__))
    )
    python.chmod(0o755)
    return python


def _processes():
    for folder in _PROC.glob("[0-9]*"):
        with suppress(OSError, ValueError):
            state, parent, group, *_ = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            yield _Process(int(folder.name), int(parent), int(group), state)


def _ps_line(process):
    folder = _PROC / str(process.pid)
    words = b""
    with suppress(OSError):
        words += (folder / "cmdline").read_bytes()
        program = (folder / "exe").readlink()
        is_system = program.parent in (Path("/bin"), Path("/usr/bin"))
        if not is_system or program.name.startswith("python"):
            words += (folder / "environ").read_bytes()
    command = words.replace(b"\0", b" ").replace(b"\n", b"\\012")
    return b"%5d %5d %5d %b %b\n" % (*process, command)


def _hide_linux_files(path):
    is_name = isinstance(path, str | bytes | os.PathLike)
    if is_name and f"{os.fsdecode(path)}/".startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)


def _enforce_rules(event, arguments):
    match event:
        case "open" | "os.listdir" | "os.scandir":
            _hide_linux_files(arguments[0])
        case "ctypes.dlsym" if arguments[1] in ("prctl", "malloc_trim"):
            raise AttributeError(f"{arguments[1]}: symbol not found")
        case "ctypes.dlopen" if "libkernels" in str(arguments[0]):
            raise OSError("not a mach-o file")
        case "os.killpg":
            states = {process.state for process in _processes() if process.group == arguments[0]}
            if states == {b"Z"}:
                raise PermissionError(errno.EPERM, "Operation not permitted")
        case "socket.bind" | "socket.connect" if arguments[0].family == socket.AF_UNIX:
            if len(os.fsencode(arguments[1])) >= SOCKET_PATH_BYTES:
                raise OSError("AF_UNIX path too long")
        case "os.fork" | "os.forkpty":
            raise Unreliable(event)
        case "resource.setrlimit" if arguments[0] == resource.RLIMIT_DATA:
            raise Unreliable("RLIMIT_DATA")


def _stat(real, path, **options):
    _hide_linux_files(path)
    return real(path, **options)


def _getrusage(real, who):
    usage = list(real(who))
    # Linux's own ru_maxrss includes the memory of the parent before the exec.
    status = (_PROC / "self/status").read_text()
    usage[2] = 1024 * int(status.partition("VmHWM:")[2].split()[0])
    return resource.struct_rusage(usage)


def _setsockopt(real, sock, level, option, *value):
    if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVLOWAT):
        raise Unreliable("SO_RCVLOWAT")
    real(sock, level, option, *value)


def _popen(real, *arguments, **options):
    may_use_system_apis = threading.active_count() > 1 or "urllib.request" in sys.modules
    if options.get("preexec_fn") and may_use_system_apis:
        raise Unreliable("preexec_fn")
    real(*arguments, **options)


def _run(real, command, **options):
    if command == _PS:
        return subprocess.CompletedProcess(command, 0, b"".join(map(_ps_line, _processes())))
    return real(command, **options)


def _wrap(owner, name, wrapper):
    """Route the calls of a function through ``wrapper``, which gets the original first."""
    real = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **options: wrapper(real, *arguments, **options))


def _simulate():
    shared = runpy.run_path(str(Path(__file__).with_name("other_systems.py")))
    shared["simulate"]("darwin")
    del select.poll
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, hard))
    _wrap(os, "stat", _stat)
    _wrap(resource, "getrusage", _getrusage)
    _wrap(socket.socket, "setsockopt", _setsockopt)
    _wrap(subprocess.Popen, "__init__", _popen)
    _wrap(subprocess, "run", _run)
    sys.addaudithook(_enforce_rules)


def _main(executable, *arguments):
    sys.executable = executable
    _simulate()
    match arguments:
        case "-m", module, *rest:
            sys.argv = [module, *rest]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case "-c", program, *rest:
            sys.argv = ["-c", *rest]
            exec(program, {"__name__": "__main__"})
        case _:
            sys.argv = list(arguments)
            runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    _main(*sys.argv[1:])
