"""Start the processes of a trial with their logs, and stop them together with all their workers."""

import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from gradsharding._site.joining.command.process import guarding
from gradsharding._site.joining.command.process_tree import ProcessTree
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials import wrapper
from gradsharding._tools.trials.logs import Log

GRADSHARDING = (sys.executable, "-P", "-m", "gradsharding")
"""With ``-P``, the user's files in the working directory cannot shadow our modules."""

_TRIAL_VARIABLE = "GRADSHARDING_TRIAL"
"""Marks every process of a trial. ``join`` overwrites its own variable for each trainer.

It also makes ``Site`` prefer the trial's invitation to the one in its arguments.
"""

_GRACE_SECONDS = 3.0


class Launch(NamedTuple):
    """The parameters for starting a process."""

    command: Sequence[str]
    environment: Mapping[str, str]
    log: Path


class LoggedProcess:
    """A process whose output is appended to a log. Raises UsageError if it cannot start."""

    def __init__(self, launch: Launch) -> None:
        self.log = Log(launch.log)
        with launch.log.open("ab") as output:
            try:
                # In a new session, Ctrl-C reaches only simulate, which then stops things in order.
                self._process = subprocess.Popen(  # noqa: S603
                    launch.command,
                    env=launch.environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            except OSError as error:
                raise UsageError(f"{launch.command[0]}: {error.strerror}") from None

    @property
    def status(self) -> int | None:
        """The exit status, or None while it runs."""
        return self._process.poll()

    def reap(self) -> None:
        """Kill it unless it has ended, and wait for it."""
        self._process.kill()
        self._process.wait()


Start = Callable[[Launch], LoggedProcess]


def _findable(command: Sequence[str]) -> Sequence[str]:
    """Make sure that ``ProcessTree`` finds a command's process.

    macOS hides the environment of its own programs, such as /bin/sh, and with it the trial's mark.
    They are found as the children of a Python process.
    """
    if sys.platform == "darwin" and command[0] != sys.executable:
        no_lock_or_scores = ("", "")
        return (sys.executable, "-I", "-S", wrapper.__file__, *no_lock_or_scores, *command)
    return command


@contextmanager
def supervising() -> Iterator[Start]:
    """Yield a function that starts a process. None outlives the block, even if this one is killed."""
    trial_id = secrets.token_hex(16)
    started: list[LoggedProcess] = []

    def start(launch: Launch) -> LoggedProcess:
        environment = {**launch.environment, _TRIAL_VARIABLE: trial_id}
        command = _findable(launch.command)
        started.append(LoggedProcess(launch._replace(command=command, environment=environment)))
        return started[-1]

    with guarding(None, trial_id, _TRIAL_VARIABLE):
        try:
            yield start
        finally:
            ProcessTree(None, trial_id, _TRIAL_VARIABLE).stop(_GRACE_SECONDS)
            for process in started:
                process.reap()
