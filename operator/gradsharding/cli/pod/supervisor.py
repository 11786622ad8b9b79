"""Do the work of a container's first process: pass on SIGTERM, and reap orphans."""

import math
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

from gradsharding._site.joining.command.process_tree import ProcessTree

_RUN_VARIABLE = "GRADSHARDING_POD_RUN"
_POLL_SECONDS = 0.2
_GRACE_SECONDS = 10.0
"""Time between SIGTERM and SIGKILL for the processes that a command leaves behind."""
_EVICTION_SECONDS = 4.0
"""Longer than the two seconds, at most, that the kubelet gives a pod over its storage limit."""


class Stopped(Exception):
    """The pod is being deleted or evicted."""


class Killed(Stopped):
    """The command has used up its grace period."""


class CannotStart(Exception):
    """The command's program is missing or not executable."""


class Supervisor:
    """Runs one command at a time. It takes over this process's signals and children.

    Args:
        grace_seconds: The time that a command has to stop, if the chart passes it. The pod has
            longer, because the kubelet's SIGKILL would count as a crash.
    """

    def __init__(self, grace_seconds: int | None) -> None:
        self._grace_seconds = grace_seconds
        self._stopped_at: float | None = None
        # An image's STOPSIGNAL may be SIGINT.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._note_signal)

    def sleep(self, seconds: float) -> None:
        """Pause. Raises Stopped."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            time.sleep(_POLL_SECONDS)
            self._check()

    def run(self, command: Sequence[str], variables: Mapping[str, str]) -> int:
        """Run a command, stop what it leaves behind, and return its exit status.

        Raises:
            CannotStart: The command cannot be started.
            Stopped: A signal has arrived. That outranks the status, since a Trainer that saves a
                checkpoint on SIGTERM exits with 0, which would complete the Job.
        """
        self._check()
        run_id = secrets.token_hex(16)
        environment = {**os.environ, **variables, _RUN_VARIABLE: run_id}
        try:
            process = subprocess.Popen(  # noqa: S603 - the command is the user's own
                command, env=environment, start_new_session=True
            )
        except OSError as error:
            raise CannotStart(f"cannot start {command[0]!r} ({error.strerror})") from None
        tree = ProcessTree(process.pid, run_id, _RUN_VARIABLE)
        status = self._wait(process.pid, tree)
        process.returncode = status
        tree.stop(min(_GRACE_SECONDS, self._seconds_left()))
        self._check()
        return status

    def outlast_eviction(self) -> None:
        """Stay after a signal until a pod that is over its storage limit would have been killed.

        Such an eviction recurs in every pod, so it must count toward ``backoffLimit``. It has the
        same signal and pod conditions as a deletion, and differs only in its short grace period.
        """
        if self._stopped_at is None or self._grace_seconds is None:
            return
        remaining = self._stopped_at + _EVICTION_SECONDS - time.monotonic()
        time.sleep(max(0.0, remaining))

    def _seconds_left(self) -> float:
        """Return the time that the command still has."""
        if self._stopped_at is None or self._grace_seconds is None:
            return math.inf
        return self._stopped_at + self._grace_seconds - time.monotonic()

    def _wait(self, child: int, tree: ProcessTree) -> int:
        is_signaled = False
        while True:
            ended, status = os.waitpid(-1, os.WNOHANG)
            if ended == child:
                return os.waitstatus_to_exitcode(status)
            if self._stopped_at is not None and not is_signaled:
                # Not its group: a Trainer whose data loaders die saves no checkpoint.
                os.kill(child, signal.SIGTERM)
                is_signaled = True
            if self._seconds_left() <= 0:
                tree.kill()
                raise Killed
            if not ended:
                time.sleep(_POLL_SECONDS)

    def _note_signal(self, *_: object) -> None:
        if self._stopped_at is None:
            self._stopped_at = time.monotonic()

    def _check(self) -> None:
        if self._stopped_at is not None:
            raise Stopped
