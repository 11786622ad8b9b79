"""Adapt commands to the operating system."""

import functools
import os
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Iterable

from gradsharding.cli.exits import CommandError
from gradsharding.cli.ui.terminal import print_error
from gradsharding.errors import UNCAPPED_WARNING

_NAMES = {"win32": "Windows", "darwin": "macOS"}

_QUOTATION_OR_APOSTROPHE = re.compile(
    r"""
    "[^"]*"
    | (?<!\S) '(?P<name> [^'"]* \w'\w [^'"]* [^\s'"=] )' (?!\S)  # 'C:\Pat O'Neil\train.py'
    | (?<!\S) -\w+ '[^']*'                                       # -m'first run'
    | (?P<apostrophe> (?<=\w)' )                                 # O'Neil
    | '[^']*'
    """,
    re.VERBOSE,
)
_SPECIAL_IN_DOUBLE_QUOTES = frozenset('"$`\\!')


def unavailable_on[**P, T](*platforms: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Make a command fail with a usage error on these values of ``sys.platform``.

    The command's ``--help`` keeps working.
    """

    def decorate(command: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(command)
        def checked(*arguments: P.args, **options: P.kwargs) -> T:
            if sys.platform in platforms:
                raise CommandError(
                    f"gradsharding {command.__name__} is not available on {_NAMES[sys.platform]}. "
                    "Run it on Linux, for example in WSL 2 or a container. "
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
    except on Windows, where it separates directories. There, an apostrophe after a letter or digit
    is part of a name, such as O'Neil.

    Raises:
        ValueError: A quotation is not closed.
    """
    if sys.platform == "win32":
        text = _QUOTATION_OR_APOSTROPHE.sub(_quote_apostrophe, text)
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


def _quote_apostrophe(match: re.Match[str]) -> str:
    literal = match["name"] or match["apostrophe"]
    return f'"{literal}"' if literal else match[0]


def join_command(words: Iterable[str]) -> str:
    """Spell a command for the user to paste, with double quotes where possible.

    cmd.exe knows no single quotes, and a coordinator on Linux passes commands on to Windows sites.
    """
    return " ".join(map(_quote_word, words))


def _quote_word(word: str) -> str:
    for_posix = shlex.quote(word)
    if for_posix == word:
        return word
    if sys.platform == "win32" or _SPECIAL_IN_DOUBLE_QUOTES.isdisjoint(word):
        return f'"{word}"'
    return for_posix
