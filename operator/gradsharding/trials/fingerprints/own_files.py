"""Tell the user's own code from libraries, and find its files without importing them."""

import sys
import sysconfig
from collections.abc import Iterator, Mapping
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

from gradsharding.trials.fingerprints.bytecode import Import

_INSTALLED = frozenset({"site-packages", "dist-packages"})
_LIBRARY_FOLDERS = (Path(sysconfig.get_path("stdlib")), Path(__file__).parents[2])


class OwnFile(NamedTuple):
    """The source of a module."""

    module: str
    package: str
    path: Path


def is_own(namespace: Mapping[str, object]) -> bool:
    """Whether these are the globals of a script, a notebook or a module that is not installed."""
    name = str(namespace.get("__name__"))
    file = namespace.get("__file__")
    if name == "__main__":
        return True
    if isinstance(file, str):
        return _is_own_path(Path(file))
    return name.partition(".")[0] not in sys.stdlib_module_names


def imported_files(statement: Import, package: str) -> Iterator[OwnFile]:
    """Yield the user's files that an import statement in this package would run."""
    parts = package.split(".")
    parents = parts[: len(parts) + 1 - statement.level] if statement.level else []
    module = [part for part in (*parents, *statement.module.split(".")) if part]
    yield from _files_along(module)
    for name in statement.names:
        yield from _files_along([*module, name])


def _files_along(parts: list[str]) -> Iterator[OwnFile]:
    folders = sys.path
    for count, part in enumerate(parts, 1):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return
        module = ".".join(parts[:count])
        if spec.origin is not None:
            path = Path(spec.origin)
            if path.suffix != ".py" or not _is_own_path(path):
                return
            package = module if path.stem == "__init__" else module.rpartition(".")[0]
            yield OwnFile(module, package, path)
        folders = list(spec.submodule_search_locations or ())


def _is_own_path(path: Path) -> bool:
    is_installed = not _INSTALLED.isdisjoint(path.parts)
    return not is_installed and not any(map(path.is_relative_to, _LIBRARY_FOLDERS))
