"""Keep the freshest URL of a member's invitation on disk."""

import hashlib
import json
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from gradsharding._shared.documents.invitation import Invitation
from gradsharding._shared.documents.urls import read_file
from gradsharding._site.federation.access.url_file import file_version
from gradsharding._site.federation.state_folder import cache_folder
from gradsharding._site.model_files.filesystem import flush_folder, replace_file
from gradsharding.errors import ResourceError


class InvitationFile:
    """An invitation's file, or else its copies, if it has no file that can be rewritten.

    One copy is in the user's cache folder, where every command finds it. Another is in
    ``state_dir``, which may be the only folder that outlasts a container.
    """

    def __init__(self, path: Path | None, state_dir: Path | None) -> None:
        self.path = path
        self._version = file_version(path)
        self._folders = [] if state_dir is None else [state_dir]
        with suppress(OSError):
            self._folders.append(cache_folder() / "gradsharding")

    def has_changed(self) -> bool:
        """Check whether someone else has replaced the file since ``reread`` was last called."""
        return file_version(self.path) not in (None, self._version)

    def reread(self) -> Invitation | None:
        """Read the file if it has changed. Raises ResourceError, once per change."""
        if self.path is None or not self.has_changed():
            return None
        self._version = file_version(self.path)
        return _read(self.path)

    def copies(self, invitation: Invitation) -> list[Invitation]:
        """Read the stored copies of an invitation. Missing and damaged ones are skipped."""
        found = []
        for path in self._copy_paths(invitation):
            with suppress(ResourceError):
                found.append(_read(path))
        return found

    def save(self, invitation: Invitation) -> None:
        """Store a renewed invitation. Raises OSError if it could be stored nowhere."""
        if self.has_changed():
            return  # never overwrite a file that has just been delivered
        failures = [OSError("there is no folder for it")]
        if self.path is not None and self._version is not None:
            with suppress(OSError):
                if self.path.stat().st_mode & stat.S_IWUSR:
                    self._version = _write(self.path.resolve(), invitation)
                    return
        for path in self._copy_paths(invitation):
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                _write(path, invitation)
            except OSError as error:
                failures.append(error)
        if len(failures) > len(self._folders):
            raise failures[-1]

    def _copy_paths(self, invitation: Invitation) -> list[Path]:
        digest = hashlib.sha256(invitation.token.encode()).hexdigest()
        return [folder / f"invitation-{digest[:24]}.json" for folder in self._folders]


def _read(path: Path) -> Invitation:
    return Invitation.from_json(read_file(path), str(path))


def _write(path: Path, invitation: Invitation) -> tuple[int, ...] | None:
    """Replace a file atomically and durably, with owner-only permissions. Returns its version."""
    # The name is unique, because several commands may renew one invitation at the same time.
    descriptor, name = tempfile.mkstemp(".partial", ".invitation-", path.parent)
    try:
        with os.fdopen(descriptor, "w") as file:
            json.dump(invitation.to_document(), file, indent=2)
            file.flush()
            os.fsync(descriptor)
        version = file_version(Path(name))
        replace_file(Path(name), path)
    finally:
        Path(name).unlink(missing_ok=True)
    flush_folder(path.parent)
    return version
