"""Validate the local output of ``average``, and move it into place only when it is complete."""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from gradsharding._site.transport.sources.conversion import CONVERTED_SUFFIXES
from gradsharding._tools.session.arguments import UsageError
from gradsharding_reducer.presence import exists


class LocalDestination:
    """A ``.safetensors`` file or a model folder. ``flag`` spells ``overwrite`` in messages.

    The constructor and the checks raise UsageError.
    """

    def __init__(self, name: str, *, overwrite: bool, flag: str) -> None:
        if not name or "://" in name or name.lower().endswith((".npy", *CONVERTED_SUFFIXES)):
            raise UsageError(
                f"the output must be a local .safetensors file or a folder, not {name!r}."
            )
        self._name = name
        self._overwrite = overwrite
        self._flag = flag
        self.is_folder = not name.endswith(".safetensors")
        self.path = _real(name)
        if self.is_folder and (os.path.ismount(self.path) or self.path == Path.cwd()):
            raise UsageError(
                f"the output {name} is the working directory or a mount point, which cannot be "
                "replaced atomically. Choose a folder inside it."
            )
        self.check_free(lambda _name: True)

    def check_apart(self, inputs: Iterable[str | Path]) -> None:
        """Reject an output that is an input, is inside one or contains one."""
        for name in inputs:
            path = _real(name)
            if path.is_relative_to(self.path) or self.path.is_relative_to(path):
                raise UsageError(
                    f"the output {self._name} overlaps the input {name}. Choose a separate path."
                )

    def check_free(self, supersedes: Callable[[str], bool]) -> None:
        """Reject an existing output without ``overwrite``, or with a file that would be lost."""
        if not exists(self.path):
            return
        if not (self.path.is_dir() if self.is_folder else self.path.is_file()):
            kind = "folder" if self.is_folder else "file"
            raise UsageError(f"the output {self._name} exists and is not a {kind}.")
        if self.is_folder and not any(self.path.iterdir()):
            return
        if not self._overwrite:
            raise UsageError(
                f"the output {self._name} already exists. Pass {self._flag} to replace it."
            )
        for path in self.path.rglob("*") if self.is_folder else ():
            name = path.relative_to(self.path).as_posix()
            if (path.is_symlink() or not path.is_dir()) and not supersedes(name):
                raise UsageError(
                    f"replacing {self._name} would delete {name!r}, which is not part of the new "
                    "model. Move that file away or choose another output."
                )

    @contextmanager
    def staging(self, weights: str, supersedes: Callable[[str], bool]) -> Iterator[Path]:
        """Yield an empty folder, which becomes the output unless the block raises.

        A file output is taken from ``weights`` in that folder. Raises OSError.
        """
        self.check_free(supersedes)
        parent = next(ancestor for ancestor in self.path.parents if ancestor.exists())
        try:
            with tempfile.TemporaryDirectory(".partial", ".gradsharding-", parent) as temporary:
                new = Path(temporary, "new")
                new.mkdir()
                yield new
                self.check_free(supersedes)
                self.path.parent.mkdir(parents=True, exist_ok=True)
                if self.is_folder:
                    self._swap(new, Path(temporary, "old"))
                else:
                    self._publish(new / weights)
        except OSError as error:
            if error.errno is None:
                raise
            raise OSError(error.errno, error.strerror, self._name) from None

    def _swap(self, new: Path, old: Path) -> None:
        """Rename a folder into place. POSIX replaces only an empty one."""
        try:
            if self._overwrite and self.path.exists():
                self.path.rename(old)
            new.rename(self.path)
        finally:
            if old.exists() and new.exists():
                old.rename(self.path)

    def _publish(self, file: Path) -> None:
        if not self._overwrite:
            # Unlike a rename, a link fails if the name is taken. Not every filesystem has links.
            with suppress(OSError):
                return self.path.hardlink_to(file)
            self.check_free(lambda _name: False)
        file.replace(self.path)
        return None


def _real(name: str | Path) -> Path:
    """Resolve symbolic links. Unlike ``Path.resolve``, this never raises for a loop."""
    return Path(os.path.realpath(name))
