"""Handle the placeholders that Python 3.15's ``lazy import`` leaves in the user's globals."""

import types
from contextlib import suppress
from typing import Any

LAZY_IMPORT = getattr(types, "LazyImportType", None)


def resolved(value: Any) -> object:
    """Carry out a lazy import, unless its module is missing. The user's code may never need it."""
    if type(value) is LAZY_IMPORT:
        with suppress(ModuleNotFoundError):
            return value.resolve()
    return value


def import_lazily(module: str) -> object:
    """Do what ``lazy import`` does, and return the placeholder."""
    # Python allows this only outside functions.
    return eval("__lazy_import__(module)", {"module": module})  # noqa: S307
