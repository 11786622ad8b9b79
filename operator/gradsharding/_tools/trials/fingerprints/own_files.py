"""Describe the user's files by their code, without importing them."""

import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

from gradsharding._tools.trials.user_code import bytecode
from gradsharding._tools.trials.user_code.bytecode import Import
from gradsharding._tools.trials.user_code.ownership import is_own_file


class _OwnFile(NamedTuple):
    """The source of a module."""

    module: str
    package: str
    path: Path


class OwnFiles:
    """Follows import statements, which search ``first`` before ``sys.path``.

    Attributes:
        digests: Those of the files that were reached, by the name of a fingerprint's part.
    """

    def __init__(self, first: Sequence[str] = ()) -> None:
        self.digests: dict[str, str] = {}
        self._folders = [*first, *sys.path]

    def add_file(self, name: str, path: Path, package: str = "") -> None:
        """Add a file, and the user's files that it imports."""
        if name in self.digests:
            return
        try:
            code = compile(path.read_bytes(), path, "exec", dont_inherit=True)
        except OSError, SyntaxError, ValueError:
            self.digests[name] = "invalid"  # Running it reports why.
            return
        self.digests[name] = bytecode.code_digest(code)
        for statement in bytecode.imports(code):
            self.add_import(statement, package)

    def add_import(self, statement: Import, package: str) -> None:
        """Add the user's files that an import statement in this package would run."""
        for module in statement.modules(package):
            for file in self._files_along(module.split(".")):
                self.add_file(f"the module {file.module}", file.path, file.package)

    def _files_along(self, parts: list[str]) -> Iterator[_OwnFile]:
        folders = self._folders
        for count, part in enumerate(parts, 1):
            spec = PathFinder.find_spec(part, folders)
            if spec is None:
                return
            module = ".".join(parts[:count])
            if spec.origin is not None:
                path = Path(spec.origin)
                if not is_own_file(module, spec.origin):
                    return
                package = module if path.stem == "__init__" else module.rpartition(".")[0]
                yield _OwnFile(module, package, path)
            folders = list(spec.submodule_search_locations or ())
