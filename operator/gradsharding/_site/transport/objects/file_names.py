"""Validate download destinations against the naming rules of the operating system.

Windows reserves some characters and names. Windows and macOS ignore case by default.
"""

import os
import re
import sys
import unicodedata
from collections.abc import Iterable

_RESERVED_CHARACTER = re.compile(r'[<>:"/\\|?*\x00-\x1f]')
_DEVICE_NAME = re.compile(r"CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(?:COM|LPT)[1-9¹²³]", re.IGNORECASE)


def ends_with_separator(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is written as a directory, such as ``models/`` or ``models\\``."""
    return os.fspath(path).endswith(("/", "\\") if sys.platform == "win32" else "/")


def file_name_problem(names: Iterable[str]) -> str | None:
    """Describe why this system cannot store these names in one directory, or return None.

    Names from a store must pass this check: on Windows, ``directory / "C:x"`` and
    ``directory / "..\\x"`` are outside the directory, and ``a:b`` is a hidden stream of ``a``.
    """
    seen: dict[str, str] = {}
    for name in names:
        if sys.platform == "win32" and (problem := _windows_name_problem(name)):
            return f"{name!r} is not a valid file name on Windows ({problem})"
        if sys.platform in ("win32", "darwin"):
            first = seen.setdefault(unicodedata.normalize("NFD", name).lower(), name)
            if first != name:
                return f"{first!r} and {name!r} are one file on a case-insensitive file system"
    return None


def _windows_name_problem(name: str) -> str | None:
    if reserved := _RESERVED_CHARACTER.search(name):
        return f"it contains {reserved[0]!r}"
    if name.endswith((".", " ")) and name not in (".", ".."):
        return "it ends with a dot or a space"
    if _DEVICE_NAME.fullmatch(name.partition(".")[0].rstrip(" ")):
        return "it names a device"
    return None
