"""Run a site's command until it has finished, or until Kubernetes or a person must act.

Whatever passes by itself is awaited inside the pod: an empty Secret, a replaced invitation, an
outage. A Job would keep a failed pod for each attempt, and back off for minutes. Everything else
becomes an exit status for the Job's ``podFailurePolicy``.
"""

import errno
import os
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from gradsharding._shared.documents.site_failure import (
    ENLARGE_VOLUME,
    FAILURE_VARIABLE,
    Cause,
    read_failure,
)
from gradsharding._shared.documents.status_notice import KILLED_VARIABLE
from gradsharding._site.model_files.filesystem import LockHeld, exclusive_lock
from gradsharding.cli.pod.supervisor import CannotStart, Killed, Stopped, Supervisor

FINISHED = 0
INVALID = 2
"""Ends the Job. ``join``, argparse and Python itself also report a usage error with it."""
CRASHED = 3
"""Counts toward the Job's ``backoffLimit``."""
REMOVED = 5
"""Ends the Job."""
STOPPED = 143
"""The Job replaces the pod without counting it."""

_POLL_SECONDS = 0.5
_MAX_BACKOFF_SECONDS = 30


class Ending(NamedTuple):
    """The container's exit status. Without a message, the end of the log has the cause."""

    status: int
    message: str = ""


class Launcher:
    """One pod's run of a site.

    Args:
        supervisor: Runs the command, and ends each wait when the pod is stopped.
        invitation: The file in the mounted Secret, which may appear or change at any time.
        state: The durable folder.
        key: The mounted key of a secure site.
    """

    def __init__(
        self, supervisor: Supervisor, invitation: Path, state: Path, key: Path | None
    ) -> None:
        self._supervisor = supervisor
        self._invitation = invitation
        self._state = state
        self._key = key

    def run(self, command: Sequence[str]) -> Ending:
        """Take over the state folder, and run the command."""
        try:
            with ExitStack() as held:
                # `helm upgrade` starts the new Job before the old one's pod has stopped.
                self._wait_for(f"another pod to release {self._state}", partial(self._lock, held))
                self._link_key()
                return self._run_until_ended(command)
        except Killed:
            message = (
                "the pod was stopped, and its command was killed because it did not exit in time: "
                "raise terminationGracePeriodSeconds if it saves a checkpoint"
            )
            return Ending(STOPPED, message)
        except Stopped:
            return Ending(STOPPED, "the pod was stopped; the next one rejoins the series")
        except CannotStart as error:
            return Ending(INVALID, f"{error}: correct the command or the image")
        except PermissionError as error:
            return Ending(INVALID, f"{error}: give the pod's user or fsGroup access to the volume")
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                return Ending(CRASHED, f"{error}: {ENLARGE_VOLUME}")
            return Ending(CRASHED, f"{error}: check the pod's volumes")

    def _run_until_ended(self, command: Sequence[str]) -> Ending:
        record = self._state.absolute() / ".gradsharding-failure"
        backoff_seconds = 1
        while True:
            invitation = self._await_invitation()
            record.unlink(missing_ok=True)
            variables = {FAILURE_VARIABLE: str(record), "TMPDIR": self._prepare_temporary_folder()}
            status = self._run_marked(command, variables)
            failure = read_failure(record)
            if status == FINISHED or failure is None:
                return _ending_of(status)
            match failure.cause:
                case Cause.INVALID:
                    return Ending(INVALID, failure.message)
                case Cause.REMOVED:
                    return Ending(REMOVED, failure.message)
                case Cause.REPLACED:
                    self._await_invitation(revoked=invitation)
                    if self._key is not None:
                        # A restart resets a secure site's count of rounds with a NaN, so the
                        # coordinator must not be able to cause restarts without a limit.
                        return Ending(CRASHED, "the next pod uses the new invitation")
                case Cause.OUTAGE:
                    report(f"the store is unreachable; starting again in {backoff_seconds} s")
                    self._supervisor.sleep(backoff_seconds)
                    backoff_seconds = min(2 * backoff_seconds, _MAX_BACKOFF_SECONDS)

    def _run_marked(self, command: Sequence[str], variables: dict[str, str]) -> int:
        """Run the command, with a file that remains if it is killed.

        On cgroup v2, a container that exceeds its memory is killed as a whole, with this process.
        """
        mark = self._state / ".gradsharding-running"
        if mark.exists():
            report("the site was killed in the previous pod, usually for lack of memory")
            variables = variables | {KILLED_VARIABLE: "1"}
        mark.touch()
        status = None
        try:
            status = self._supervisor.run(command, variables)
        finally:
            if status != -signal.SIGKILL:
                mark.unlink(missing_ok=True)
        return status

    def _prepare_temporary_folder(self) -> str:
        """Return the command's TMPDIR. In /tmp, a converted checkpoint could get the pod evicted."""
        folder = self._state.absolute() / ".gradsharding-tmp"
        shutil.rmtree(folder, ignore_errors=True)  # a killed command leaves its files behind
        if chosen := os.environ.get("TMPDIR"):
            return chosen
        folder.mkdir(exist_ok=True)
        return str(folder)

    def _lock(self, held: ExitStack) -> bool:
        try:
            held.enter_context(exclusive_lock(self._state / ".gradsharding-pod-lock"))
        except LockHeld:
            return False
        return True

    def _link_key(self) -> None:
        """A site records its rounds beside the link, so they are durable and the key is not copied."""
        if self._key is None:
            return
        link = self._state / "site.key"
        if link.is_symlink():
            link.unlink()
        link.symlink_to(self._key.absolute())

    def _await_invitation(self, revoked: bytes = b"") -> bytes:
        which = "a new invitation" if revoked else "an invitation"
        self._wait_for(
            f"{which} in the Secret's key {self._invitation.name}; "
            "a change can take a minute or two to reach the pod",
            lambda: self._read_invitation() not in (b"", revoked),
        )
        return self._read_invitation()

    def _read_invitation(self) -> bytes:
        try:
            return self._invitation.read_bytes()
        except FileNotFoundError:
            return b""

    def _wait_for(self, what: str, is_ready: Callable[[], bool]) -> None:
        if is_ready():
            return
        report(f"waiting for {what}")
        while not is_ready():
            self._supervisor.sleep(_POLL_SECONDS)


def report(message: str) -> None:
    """Write a line to the pod's log."""
    sys.stderr.write(f"gradsharding: {message}\n")


def _ending_of(status: int) -> Ending:
    if status in (FINISHED, INVALID):
        return Ending(status)
    # Passed on, a script's own 5 or 143 would end the Job, or restart it without a limit.
    outcome = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
    report(f"the command {outcome}")
    return Ending(CRASHED)
