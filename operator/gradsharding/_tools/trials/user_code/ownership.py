"""Tell the user's own code from libraries.

Workers get the state of the user's own modules. An editable install is one of them, because that
is how most projects reach their package.
"""

import os
import sys
from collections.abc import Mapping
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Any

_LIBRARIES = frozenset({"gradsharding", "gradsharding_reducer", "numpy", "torch", "jax", "keras"})
"""These count as installed even if they were built from a checkout."""
_INSTALLED = frozenset({"site-packages", "dist-packages"})
_STANDARD = Path(os.__file__).parent


def is_own(namespace: Mapping[str, Any]) -> bool:
    """Whether these are the globals of a script, a notebook or a module that is not installed."""
    name = str(namespace.get("__name__"))
    file = namespace.get("__file__")
    if name == "__main__":
        return True
    if isinstance(file, str):
        return is_own_file(name, file)
    if "__spec__" not in namespace:  # It is no module, but was given to exec.
        return name.partition(".")[0] not in sys.stdlib_module_names
    # A namespace package has only folders.
    folders = namespace.get("__path__") or ()
    return any(is_own_file(name, f"{folder}{os.sep}__init__.py") for folder in folders)


def is_own_file(module: str, file: str) -> bool:
    """Whether the file of a module is the user's own source."""
    if module.partition(".")[0] in _LIBRARIES or file.endswith(tuple(EXTENSION_SUFFIXES)):
        return False
    return _is_own_folder(os.path.dirname(file))  # noqa: PTH120 - a Path is too slow for every module


@cache
def _is_own_folder(name: str) -> bool:
    folder = Path(name).absolute()
    if folder.is_relative_to(_STANDARD) or not _INSTALLED.isdisjoint(folder.parts):
        return False
    # ``pip install --target`` fills a folder of any name. A script's neighbors stay the user's own.
    nearby = (Path.cwd(), Path(sys.path[0]).absolute())
    searched = {Path(entry).absolute() for entry in sys.path}
    for root in (folder, *folder.parents):
        if root in searched:
            return root in nearby or not any(root.glob("*.dist-info"))
    return True
