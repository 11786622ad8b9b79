"""Run a command of a site that has its own process: ``python wrapper.py LOCK FAILURE COMMAND...``.

Unless LOCK is empty, the command first waits for a lock on that file. Unless FAILURE is empty, the
command is an evaluator, and that file records why it gave no scores: ``join`` would only warn, and
the series would wait for them until its deadline.

This file is run by its path and needs only the standard library.
"""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

_CANNOT_START = 127


def main(lock: str, failure: Path | None, command: list[str]) -> int:
    """Run the command, and return its ``Popen.returncode``."""
    with _holding(lock) if lock else nullcontext():
        try:
            status = subprocess.call(command)  # noqa: S603 - the command is the user's own
        except OSError as error:
            sys.stderr.write(f"error: {command[0]}: {error.strerror}\n")
            status = _CANNOT_START
    if failure is not None and status != 0:
        failure.write_text(f"exited with status {status}")
    elif failure is not None and not Path(os.environ["GRADSHARDING_METRICS"]).exists():
        failure.write_text("did not write GRADSHARDING_METRICS")
    return status


@contextmanager
def _holding(lock: str) -> Iterator[None]:
    """Sleep until the lock is free. The kernel releases that of a killed process."""
    with Path(lock).open("wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _exit_like(status: int) -> None:
    """End as the command did, so that ``join`` can explain a signal such as SIGKILL."""
    if status < 0:
        with suppress(OSError):  # SIGKILL has no handler to reset
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    sys.exit(status)


if __name__ == "__main__":
    _lock, _failure, *_command = sys.argv[1:]
    _exit_like(main(_lock, Path(_failure) if _failure else None, _command))
