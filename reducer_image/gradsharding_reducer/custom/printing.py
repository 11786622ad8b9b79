"""Capture what a user's function prints, because most of its many calls would mislead or repeat.

The function's file gets a ``print`` of its own: redirecting stdout would affect all threads.
"""

import builtins
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

MAX_CHARACTERS = 4000
MAX_LINES = 40

_LABEL = "method: "


class Printed:
    """The start of what was printed."""

    def __init__(self) -> None:
        self.text = ""
        self._is_cut = False

    def write(self, text: str) -> None:
        """Keep as much as fits."""
        room = MAX_CHARACTERS - len(self.text)
        self.text += text[:room]
        self._is_cut |= len(text) > room

    def flush(self) -> None:
        """Accept ``print(flush=True)``."""

    def log(self, heading: str) -> None:
        """Write the text to stderr, with a label on each line."""
        lines = self.text.splitlines()
        if self._is_cut or len(lines) > MAX_LINES:
            lines = [*lines[:MAX_LINES], "(the rest is left out)"]
        sys.stderr.write("".join(f"{_LABEL}{line}\n" for line in (heading, *lines)))
        sys.stderr.flush()


_capture: ContextVar[Printed | None] = ContextVar("capture", default=None)


@contextmanager
def capturing() -> Iterator[Printed]:
    """Collect what users' files print on this thread, instead of showing it."""
    printed = Printed()
    token = _capture.set(printed)
    try:
        yield printed
    finally:
        _capture.reset(token)


def capturable_print(*values: object, file: Any = None, **options: Any) -> None:
    """Print as usual, except to stdout or stderr while ``capturing``."""
    printed = _capture.get()
    if printed is not None and file in (None, sys.stdout, sys.stderr):
        file = printed
    builtins.print(*values, file=file, **options)


def logged_lines(stderr: str) -> list[str]:
    """Find what ``Printed.log`` wrote in a reducer's stderr."""
    return [line for line in stderr.splitlines() if line.startswith(_LABEL)]
