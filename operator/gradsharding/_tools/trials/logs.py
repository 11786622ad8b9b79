"""Read what the runner or a site has logged during this run of a trial."""

import os
import re
from pathlib import Path

from gradsharding._tools.trials.errors import TrialFailed
from gradsharding.errors.reason import WarningCode

_TAIL_BYTES = 8 << 10
_TAIL_LINES = 20
PYTHON_WARNING = re.compile(rb":\d+: ModelWarning: ")
_WARNING = re.compile(rb"^warning: |" + PYTHON_WARNING.pattern)
"""What precedes a warning of our commands, or one that Python prints for a training script."""


class Log:
    """A log file, without the lines of earlier runs."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("ab") as file:
            self._start = file.tell()
        self._scanned = self._start

    def write(self, line: str) -> None:
        """Append a line."""
        with self.path.open("ab") as file:
            file.write(f"{line}\n".encode(errors="backslashreplace"))

    def failure(self, what: str) -> TrialFailed:
        """Return an error that ends with the last lines of the log."""
        if tail := read_tail(self.path, self._start):
            return TrialFailed(f"{what}. The end of {self.path}:\n{tail}")
        return TrialFailed(f"{what}. It wrote nothing to {self.path}.")

    def new_warnings(self, labels: re.Pattern[bytes] = _WARNING) -> list[str]:
        """Return the warnings that were logged since the last call."""
        warnings = []
        with self.path.open("rb") as file:
            file.seek(self._scanned)
            while (line := file.readline()).endswith(b"\n"):
                self._scanned += len(line)
                if label := labels.search(line):
                    warnings.append(line[label.end() :].decode(errors="replace").strip())
        return warnings


def has_code(warning: str, code: WarningCode) -> bool:
    """Check the label of a logged warning, which has the form ``Code: message`` if it has a code."""
    return warning.partition(": ")[0] == code


def read_tail(log: Path, start: int) -> str:
    """Return the last lines of a log that follow an offset."""
    with log.open("rb") as file:
        end = file.seek(0, os.SEEK_END)
        file.seek(max(start, end - _TAIL_BYTES))
        text = file.read().decode(errors="replace")
    # A progress bar redraws its line after a carriage return. Only its last state matters.
    lines = [line.rstrip().rpartition("\r")[2] for line in text.split("\n") if line.strip()]
    return "\n".join(lines[-_TAIL_LINES:])
