"""Adapt commands to the operating system."""

from __future__ import annotations

import functools
import os
import shlex
import shutil
import sys
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from gradsharding.cli.exits import CommandError
from gradsharding.cli.ui.terminal import print_error
from gradsharding.errors import UNCAPPED_WARNING

P = ParamSpec("P")
T = TypeVar("T")

_NAMES = {"win32": "Windows", "darwin": "macOS"}


def unavailable_on(*platforms: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Make a command fail with a usage error on these values of ``sys.platform``.

    The command's ``--help`` keeps working.
    """

    def decorate(command: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(command)
        def checked(*arguments: P.args, **options: P.kwargs) -> T:
            if sys.platform in platforms:
                raise CommandError(
                    f"gradsharding {command.__name__} is not available on {_NAMES[sys.platform]}. "
                    "Run it on Linux, for example in a container or virtual machine. "
                    "The client commands (upload, download and join) work here."
                )
            return command(*arguments, **options)

        return checked

    return decorate


def warn_if_uncapped() -> None:
    """Warn if local reducers run without a memory cap on this system."""
    if sys.platform == "darwin":
        print_error("warning", UNCAPPED_WARNING)


def use_one_blas_thread() -> None:
    """Make a custom method's ``@`` round as in a reducer. NumPy reads this when it is imported."""
    if "numpy" not in sys.modules:
        os.environ["OPENBLAS_NUM_THREADS"] = "1"


def split_command(text: str) -> list[str]:
    """Split a command line into arguments and look the program up in ``PATH``.

    Single and double quotes group words on every system. A backslash escapes the next character,
    except on Windows, where it separates directories.

    Raises:
        ValueError: A quotation is not closed.
    """
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    if sys.platform == "win32":
        lexer.escape = ""
    words = list(lexer)
    if words:
        # Windows searches the directory of the running interpreter before PATH, so "python" would
        # start outside the active virtual environment.
        words[0] = shutil.which(words[0]) or words[0]
    return words
