"""Run a trainer, evaluator or script: ``python wrapper.py SLOTS COUNT FAILURE COMMAND...``.

Unless COUNT is 0, the command first waits for one of that many lock files in the folder SLOTS. Unless
FAILURE is empty, the command is an evaluator, and that file records why it gave no scores: ``join``
would only warn, and the series would wait for them until its deadline.

This file is run by its path and needs only the standard library.
"""

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from itertools import cycle
from pathlib import Path

_PAUSE_SECONDS = 0.05
_CANNOT_START = 127


def main(slots: Path, count: int, failure: Path | None, command: list[str]) -> int:
    """Run the command, and return its ``Popen.returncode``."""
    with _slot(slots, count) if count else nullcontext():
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
def _slot(slots: Path, count: int) -> Iterator[None]:
    """Hold one of the locks. The kernel releases that of a killed process."""
    with (slots / "queue").open("wb") as queue:
        # flock cannot wait for any of several files. The first in line polls, and the others sleep.
        fcntl.flock(queue, fcntl.LOCK_EX)
        for number in cycle(range(count)):
            with (slots / str(number)).open("wb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    time.sleep(_PAUSE_SECONDS / count)
                else:
                    queue.close()
                    yield
                    return


def _exit_like(status: int) -> None:
    """End as the command did, so that ``join`` can explain a signal such as SIGKILL."""
    if status < 0:
        with suppress(OSError):  # SIGKILL has no handler to reset
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    sys.exit(status)


if __name__ == "__main__":
    _slots, _count, _failure, *_command = sys.argv[1:]
    _exit_like(main(Path(_slots), int(_count), Path(_failure) if _failure else None, _command))
