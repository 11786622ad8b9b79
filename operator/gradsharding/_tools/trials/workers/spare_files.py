"""Pass the files of a site's finished task on to the next task, which overwrites them.

Overwriting cached pages takes a fraction of the CPU time of allocating new ones. Each task takes as
many files as it leaves, so there are at most two per worker.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.model_files.filesystem import remove_path


@contextmanager
def spare_folder(path: Path) -> Iterator[None]:
    """Provide an empty folder for spare files during the block."""
    remove_path(path)
    with suppress(OSError):  # On a full disk, the store explains the failure.
        path.mkdir()
    try:
        yield
    finally:
        remove_path(path)


class RecyclingWorkspace(Workspace):
    """The working directory of a function, which sees only arrays and never these files."""

    def __init__(self, folder: Path, series: str, spares: Path) -> None:
        super().__init__(folder, series)
        self._spares = spares

    def prepare_download(self, key: str) -> Path | None:
        """Also give a model of one file a spare, which a download without a journal overwrites."""
        kept = super().prepare_download(key)
        partial = _partial_of(self.model)
        journal = partial.with_name(f"{partial.name}.journal")
        if not (self.is_folder(key) or self.model.exists() or journal.exists()):
            self._take(partial)
        return kept

    def spare_for_update(self) -> Path | None:
        """Take a spare file, if there is one."""
        return self._take(_partial_of(self.update))

    def remove_models(self) -> None:
        """Keep the model and the update as spares, unless something else links to them."""
        files = [path for path in (self.model, self.update) if path.is_file()]
        for path in files:
            with suppress(OSError):
                path.replace(_partial_of(path))
        super().remove_models()
        for partial in map(_partial_of, files):
            with suppress(OSError):
                if partial.stat().st_nlink == 1:
                    partial.replace(self._spares / os.urandom(8).hex())
            remove_path(partial)

    def _take(self, path: Path) -> Path | None:
        for spare in self._spares.glob("[0-9a-f]*"):
            with suppress(OSError):  # Another worker may have been faster.
                return spare.replace(path)
        return None


def _partial_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.partial")
