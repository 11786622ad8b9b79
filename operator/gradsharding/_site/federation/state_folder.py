"""Keep the local files of a series that takes deltas: locking, records, checksums and removal.

Records hold the checksums of the files that they describe. A file that a crash or a power failure
left out of step with its record therefore counts as missing, and nothing needs to be synced.
"""

import hashlib
import json
import os
import re
import shutil
import stat
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from gradsharding._shared.documents.site_failure import ENLARGE_VOLUME, is_in_pod
from gradsharding._site.model_files.filesystem import (
    LockHeld,
    allow_deletion,
    best_available_lock,
    explain_full_disk,
    remove_file,
    remove_path,
    replace_file,
)
from gradsharding.errors import StoreRefused, StoreUnreachable

RESUMABLE = "download"
"""Scratch files whose names start with this outlast an interrupted call."""

_VERSION = 1
_NAME = re.compile("series-[0-9a-f]{24}")
_ABANDONED_SECONDS = 30 * 24 * 3600


class StateFolder:
    """The state of one client of one series. The constructor creates nothing.

    Attributes:
        path: The folder.
        scratch: The subfolder for the temporary files of one call.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.scratch = path / "scratch"
        self._spare = path / "spare"

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Create and lock the folder, and remove its temporary files afterwards.

        Raises:
            StoreRefused: Another process or thread is using the folder (code ``Busy``).
            OSError: The folder cannot be created.
        """
        with ExitStack() as stack:
            try:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                stack.enter_context(self._lock())
                self.path.mkdir(mode=0o700, exist_ok=True)  # residuals derive from private data
                self.scratch.mkdir(exist_ok=True)
            except LockHeld:
                raise StoreRefused(
                    f"Another process or thread is using the state folder {self.path}: run only "
                    "one client of this name at a time.",
                    "Busy",
                ) from None
            except OSError as error:
                remedy = "Choose another with state_dir= or join --dir"
                if is_in_pod():
                    remedy = "Check the size and the permissions of the site's volume"
                raise OSError(
                    error.errno,
                    f"Cannot create the state folder ({error.strerror}). {remedy}",
                    str(self.path),
                ) from None
            allow_deletion(self.path)
            self._clear_scratch(keep_downloads=True)
            is_interrupted = False
            try:
                yield
            except StoreUnreachable, KeyboardInterrupt:
                is_interrupted = True
                raise
            finally:
                self._clear_scratch(keep_downloads=is_interrupted)

    def writing(self) -> AbstractContextManager[None]:
        """Attribute a full disk to this folder, around a block that writes nowhere else."""
        remedy = "Free some space, or choose another with state_dir= or join --dir"
        if is_in_pod():
            remedy = f"Free some space, or {ENLARGE_VOLUME}"
        return explain_full_disk(self.path, "in the state folder", remedy)

    def remove(self) -> None:
        """Delete the folder, unless it is in use."""
        with suppress(LockHeld, OSError), self._lock():
            allow_deletion(self.path)
            shutil.rmtree(self.path, ignore_errors=True)

    def read(self, name: str) -> dict[str, Any]:
        """Read a record. It is empty if it is missing, damaged or of another version."""
        try:
            checksum, _, text = (self.path / f"{name}.record").read_bytes().partition(b"\n")
        except FileNotFoundError:
            return {}
        record: dict[str, Any] = json.loads(text) if checksum == _checksum(text) else {}
        return record

    def write(self, name: str, record: Mapping[str, Any]) -> None:
        """Replace a record atomically."""
        text = json.dumps(record).encode()
        file = self.scratch / f"{name}.record"
        with self.writing():
            file.write_bytes(_checksum(text) + b"\n" + text)
        replace_file(file, self.path / file.name)

    def replace(self, source: Path, target: Path) -> None:
        """Rename a large file over another atomically, and keep that one as the spare file.

        The next model or residual overwrites the spare file, so it needs no additional space.
        """
        link = self.scratch / self._spare.name
        with suppress(OSError):  # the target is new, or the file system has no hard links
            os.link(target, link)
        try:
            replace_file(source, target)
            with suppress(OSError):
                link.replace(self._spare)
        finally:
            remove_file(link)

    def take_spare(self) -> Path | None:
        """Move any spare file among the temporary files, and return it to be overwritten."""
        with suppress(OSError):
            spare = self._spare.replace(self.scratch / "spare.partial")
            found = spare.lstat()
            # A backup may share its content, or have been restored as links or read-only files.
            if found.st_nlink == 1 and stat.S_ISREG(found.st_mode) and found.st_mode & stat.S_IWUSR:
                return spare
            remove_path(spare)
        return None

    def free_spare(self) -> None:
        """Delete any spare file, to make room for a download."""
        remove_file(self._spare)

    def _lock(self) -> AbstractContextManager[bool]:
        # Outside the folder, so that it can be held while the folder is deleted.
        return best_available_lock(self.path.with_suffix(".lock"))

    def _clear_scratch(self, *, keep_downloads: bool) -> None:
        with suppress(OSError):  # Windows cannot delete a file that a traceback keeps mapped
            for path in list(self.scratch.iterdir()):
                if not (keep_downloads and path.name.startswith(RESUMABLE)):
                    path.unlink()


def state_folder(root: Path | None, endpoint: str, identity: Sequence[str]) -> StateFolder:
    """Choose a client's folder under ``root``, or else under the user's cache folder.

    ``identity`` is the pointer's bucket and key, and the client's name. Other folders in the cache
    are deleted if they have not been used for 30 days, since their clients never saw the end.
    """
    if root is None:
        root = cache_folder() / "gradsharding"
        identity = (endpoint, *identity)
        _remove_abandoned(root)
    digest = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
    return StateFolder(root / f"series-{digest[:24]}")


def _checksum(text: bytes) -> bytes:
    return f"{_VERSION} {hashlib.sha256(text).hexdigest()}".encode()


def cache_folder() -> Path:
    """Return the user's cache folder. Raises OSError if there is none."""
    variable = "LOCALAPPDATA" if sys.platform == "win32" else "XDG_CACHE_HOME"
    if (configured := Path(os.environ.get(variable, ""))).is_absolute():
        return configured
    try:
        return Path.home() / ("Library/Caches" if sys.platform == "darwin" else ".cache")
    except RuntimeError:
        raise OSError(
            f"Cannot find the user's cache folder: set {variable}, or pass state_dir="
        ) from None


def _remove_abandoned(root: Path) -> None:
    with suppress(OSError):
        for path in list(root.iterdir()):
            is_ours = _NAME.fullmatch(path.name)
            if is_ours and time.time() - path.stat().st_mtime > _ABANDONED_SECONDS:
                StateFolder(path).remove()
