"""Run a trainer or evaluation command, and stop it together with its workers."""

import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path

from gradsharding._site.joining.command import process_tree
from gradsharding._site.joining.command.process_job import CREATION_FLAGS, in_job
from gradsharding._site.joining.command.process_tree import RUN_VARIABLE, ProcessTree
from gradsharding._site.joining.errors import SetupError

GRACE_SECONDS = 10.0
"""Time between SIGTERM and SIGKILL."""

_GUARD = 'read line || exec "$PYTHON" -I -S "$SCRIPT" "$LEADER" "$RUN_ID" "$VARIABLE"'
"""Takes its arguments from the environment, so that killing ``join`` by name spares it."""

_SHELL_BUILTINS = ("cd", "source", ".", "export", "set")
_SHELL_SIGNAL_OFFSET = 128
"""A shell or container runtime adds this to the number of the signal that ended its child."""

_NATIVE_CRASH = "a crash in native code, such as a GPU library"
_SIGNAL_CAUSES = {
    "SIGKILL": "probably for lack of memory",
    "SIGTERM": "sent by another program, such as a job scheduler",
    "SIGSEGV": _NATIVE_CRASH,
    "SIGABRT": _NATIVE_CRASH,
    "SIGBUS": "probably a full disk or too little shared memory in /dev/shm",
    "SIGILL": "probably a library that was built for another CPU",
    "SIGXCPU": "the limit on CPU time was reached",
    "SIGXFSZ": "the limit on file size was reached",
}


def run_trainer(
    command: Sequence[str],
    environment: Mapping[str, str],
    is_needed: Callable[[], bool],
    poll_seconds: float,
    grace_seconds: float = GRACE_SECONDS,
    option: str = "--exec",
    timeout_seconds: float = inf,
) -> int | None:
    """Run a command until it exits, ``is_needed`` returns False or the timeout expires.

    Its workers are stopped too, unless it exits with status 0: it may then have left a server for
    the next round on purpose.

    Returns:
        The exit status, or None if the command was stopped.

    Raises:
        SetupError: The command cannot be started. The message names its ``option``.
    """
    run_id = secrets.token_hex(16)
    deadline = time.monotonic() + timeout_seconds
    process = _start(command, {**environment, RUN_VARIABLE: run_id}, option)
    with in_job(process), guarding(process.pid, run_id) as dismiss_guard:
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(min(poll_seconds, deadline - time.monotonic()))
                if time.monotonic() >= deadline or not is_needed():
                    return None
        finally:
            if process.poll() != 0:
                _stop(process, run_id, grace_seconds)
            dismiss_guard()


def describe_status(status: int) -> str:
    """Describe a failed command's exit status, with the signal behind it and its usual cause."""
    number = -status if status < 0 else status - _SHELL_SIGNAL_OFFSET
    try:
        name = signal.Signals(number).name
    except ValueError:
        return f"status {status}"
    origin = f"signal {name}" if status < 0 else f"a shell's status for signal {name}"
    if name in _SIGNAL_CAUSES:
        return f"status {status} ({origin}: {_SIGNAL_CAUSES[name]})"
    return f"status {status} ({origin})"


def _start(
    command: Sequence[str], environment: Mapping[str, str], option: str
) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(  # noqa: S603 - the command is the user's own
            command,
            env={**os.environ, **environment},
            start_new_session=sys.platform != "win32",
            creationflags=CREATION_FLAGS,
        )
    except OSError as error:
        message = f"{option}: {command[0]}: {error.strerror}"
        if command[0] in _SHELL_BUILTINS:
            message += ". The command runs without a shell: put it in a script"
        raise SetupError(message) from None


@contextmanager
def guarding(
    leader: int | None, run_id: str, variable: str = RUN_VARIABLE
) -> Iterator[Callable[[], None]]:
    """Kill a run's processes, even if this one is killed, unless the yielded function is called.

    A shell waits for a line on a pipe that only this process holds open. The arguments are those
    of ``ProcessTree``.
    """
    guard = None
    if sys.platform != "win32":
        arguments = {
            "PYTHON": sys.executable,
            "SCRIPT": process_tree.__file__,
            "LEADER": "" if leader is None else str(leader),
            "RUN_ID": run_id,
            "VARIABLE": variable,
        }
        with suppress(OSError):  # some container images have no shell
            guard = subprocess.Popen(  # noqa: S603
                ["/bin/sh", "-c", _GUARD],
                env={**os.environ, **arguments},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
    line = bytearray()
    try:
        yield lambda: line.extend(b"\n")
    finally:
        if guard is not None:
            guard.communicate(bytes(line))


def _stop(process: subprocess.Popen[bytes], run_id: str, grace_seconds: float) -> None:
    if sys.platform == "win32":
        if process.poll() is None:
            # Closing the job ends the workers too, but Windows may have refused us a job.
            taskkill = Path(os.environ.get("SYSTEMROOT", "C:/Windows"), "System32", "taskkill.exe")
            with suppress(OSError):
                arguments = [str(taskkill), "/T", "/F", "/PID", str(process.pid)]
                subprocess.run(arguments, capture_output=True, check=False)  # noqa: S603
            process.kill()
    else:
        ProcessTree(process.pid, run_id).stop(grace_seconds)
    process.wait()
