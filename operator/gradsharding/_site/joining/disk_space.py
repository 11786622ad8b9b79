"""Compare the disk space that a series needs with what a working directory can get."""

from __future__ import annotations

import shutil
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._shared.documents.site_failure import ENLARGE_VOLUME, is_in_pod
from gradsharding._shared.text import format_bytes
from gradsharding._site.joining.command.trainer_output import SUFFIXES
from gradsharding._site.joining.local_folder import LOCAL

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from gradsharding._site.joining.workspace import Workspace
    from gradsharding._site.needs import SiteNeeds

_MARGIN_BYTES = 64 << 10
"""A smaller shortage is within the error of the calculation, which ignores headers."""
_BLOCK_BYTES = 512
"""The unit of ``st_blocks``."""


class Shortage(NamedTuple):
    """A folder that needs more space. ``present`` is the size of the files that it will reuse."""

    folder: Path
    needed: int
    present: int
    free: int

    @property
    def missing(self) -> int:
        """The number of bytes to free."""
        return self.needed - self.present - self.free

    def __str__(self) -> str:
        present = f", of which its files there already take {format_bytes(self.present)}"
        remedy = ENLARGE_VOLUME if is_in_pod() else "choose a larger disk with --dir"
        return (
            f"the series needs {format_bytes(self.needed)} in {self.folder}"
            f"{present if self.present >= _MARGIN_BYTES else ''}, but only "
            f"{format_bytes(self.free)} is free. Free another {format_bytes(self.missing)}, or {remedy}"
        )


def find_shortage(needs: SiteNeeds, workspace: Workspace, state_folder: Path) -> Shortage | None:
    """Return the first folder that is too small. Neither folder is changed."""
    folder = workspace.folder
    own = _own_paths(workspace)
    # A link or a mount may lead to another disk, and the subfolder may not exist yet.
    state_disk = next(path for path in (state_folder, *state_folder.parents) if path.exists())
    if state_disk.stat().st_dev == folder.stat().st_dev:
        return _shortage(folder, needs.disk, [*own, state_folder])
    return _shortage(folder, needs.working_directory, own) or _shortage(
        state_disk, needs.state_folder, [state_folder]
    )


def _own_paths(workspace: Workspace) -> list[Path]:
    """List what ``join`` replaces or deletes in the course of a round, apart from its state."""
    paths = [workspace.model_folder, workspace.folder / LOCAL]
    for pattern in (f"{workspace.model.name}*", f"{workspace.update.name}*", "update.run-*"):
        paths += workspace.folder.glob(pattern)
    # A trainer that writes update.pt overwrites it in every round.
    paths += [workspace.update.with_suffix(suffix) for suffix in SUFFIXES]
    return paths


def _shortage(folder: Path, needed: int, own: Iterable[Path]) -> Shortage | None:
    usage = shutil.disk_usage(folder)
    shortage = Shortage(folder, needed, occupied_bytes(own), usage.free)
    # Some network and FUSE file systems report zeros instead of their size.
    if shortage.missing < _MARGIN_BYTES or usage.total == 0:
        return None
    return shortage


def occupied_bytes(paths: Iterable[Path]) -> int:
    """Add up the space that files and folders take. Hard links to one file count once."""
    sizes = {}
    for path in paths:
        for file in (path, *path.rglob("*")):
            with suppress(OSError):
                found = file.lstat()
                if not stat.S_ISREG(found.st_mode):
                    continue
                size = found.st_size
                # An interrupted download has its full length, but only its pieces take space.
                if file.suffix == ".partial" and hasattr(found, "st_blocks"):
                    size = min(size, found.st_blocks * _BLOCK_BYTES)
                sizes[found.st_dev, found.st_ino] = size
    return sum(sizes.values())
