"""Run several scripts in one process, each with its own arguments and copies of its modules."""

import runpy
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from unittest.mock import patch


class Script:
    """A command such as ``client.py 3`` or ``-m package.client 3``."""

    def __init__(self, command: str) -> None:
        words = shlex.split(command)
        self._is_module = words[:1] == ["-m"]
        self._argv = words[1:] if self._is_module else words
        if not self._argv or not (self._is_module or Path(words[0]).is_file()):
            raise ValueError(
                f"{command!r} must start with a script in {Path.cwd()}, or with -m MODULE: "
                "set server and client, or simulation, with --run-config"
            )
        self._folder = Path.cwd() if self._is_module else Path(words[0]).resolve().parent
        self._modules = {}
        self.main_module = sys.modules["__main__"]

    def run(self) -> None:
        with self.active():
            if self._is_module:
                runpy.run_module(self._argv[0], run_name="__main__", alter_sys=True)
            else:
                runpy.run_path(self._argv[0], run_name="__main__")

    @contextmanager
    def active(self) -> Iterator[None]:
        """Swap in the script's modules.

        If sites shared a module that reads the command line, all would get the first site's data.
        """
        outer = self._remove_project_modules()
        outer["__main__"] = sys.modules["__main__"]
        sys.modules.update(self._modules, __main__=self.main_module)
        sys.path.insert(0, str(self._folder))
        try:
            with patch.object(sys, "argv", self._argv):
                yield
        finally:
            self._modules = self._remove_project_modules()
            sys.modules.update(outer)
            sys.path.remove(str(self._folder))

    def _remove_project_modules(self) -> dict[str, ModuleType]:
        loaded = sys.modules.copy()
        folders = (self._folder, Path.cwd())
        packages = {name for name in loaded if "." not in name and _folder_of(name) in folders}
        packages -= {"__main__", "scripts_app"}  # The app may have been copied into the project.
        return {name: sys.modules.pop(name) for name in loaded if name.split(".")[0] in packages}


@contextmanager
def own_hydra() -> Iterator[None]:
    """Let a script use ``@hydra.main`` while another is running. Hydra allows one per process."""
    module = sys.modules.get("hydra.core.global_hydra")
    if module is None:
        yield
        return
    with patch.object(module.GlobalHydra.instance(), "hydra", None):
        yield


def _folder_of(name: str) -> Path | None:
    """Return the folder from which a module or package was imported, if any."""
    module = sys.modules[name]
    file = getattr(module, "__file__", None)
    location = next(iter(getattr(module, "__path__", ())), file)
    return Path(location).resolve().parent if location else None
