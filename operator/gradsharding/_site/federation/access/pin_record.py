"""Remember that a site has pinned a roster, so that it never sends a plain update afterwards.

The record is a file of its own, because every renewal rewrites the invitation, and an earlier release
would drop a field that it does not know. Only its existence counts, so a damaged record still
protects. Its names derive from nothing that an access document can change.
"""

import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path

from gradsharding._shared.documents.invitation import Invitation
from gradsharding._site.federation.access.origins import delivered_origin
from gradsharding._site.federation.user_folder import user_state_folder
from gradsharding._site.model_files.filesystem import flush_folder

_VERSION = 1


class PinRecord:
    """The files that record the pin for an invitation, or for whatever replaces it.

    One is beside the invitation. Those in the user's state folder also cover a copy of the
    invitation, a pipe, and a file in a read-only folder. In the last two cases ``state_dir`` gets
    them too, since it may be the only folder that outlasts a container.

    Args:
        file: The file of the invitation, or of the URL file that has replaced it.
        invitation: The invitation, or None for a URL file.
        state_dir: The site's own choice of a folder for its state.

    Attributes:
        invitation: The invitation that was delivered last.
    """

    def __init__(
        self, file: Path | None, invitation: Invitation | None, state_dir: Path | None
    ) -> None:
        self.invitation = invitation
        # The name of a pipe, such as /dev/stdin, says nothing about its content.
        self._file = file.absolute() if file is not None and file.is_file() else None
        self._is_pinned_now = False
        self._state_dirs = [] if state_dir is None else [state_dir]
        self._user_folders = []
        with suppress(OSError):
            self._user_folders.append(user_state_folder())

    def write(self, fingerprint: str) -> bool:
        """Record a pin wherever possible, and return whether any record exists."""
        self._is_pinned_now = True
        written_beside = [_write(path, fingerprint) for path in self._beside()]
        names = self._names_of_invitation()
        folders = self._user_folders
        if not written_beside or not all(written_beside):
            names += self._names_of_file()
            folders = [*folders, *self._state_dirs]
        for folder in folders:
            for name in names:
                _write(folder / name, fingerprint)
        return bool(self._files())

    def is_pinned(self) -> bool:
        """Check for a pin of this run, even one that could not be written, or of another."""
        return self._is_pinned_now or bool(self._files())

    def refusal(self) -> str | None:
        """Explain why no plain update may be sent, or return None if nothing is pinned."""
        if not self.is_pinned():
            return None
        message = (
            "this site has pinned a roster for this invitation, and sends no plain update with it: "
            "use gradsharding join with --identity and --roster, or Federation with identity and "
            "roster"
        )
        if files := ", ".join(map(str, self._files())):
            message += f". To show the coordinator this site's updates on purpose, delete {files}"
        return message

    def _files(self) -> list[Path]:
        """List the records that exist now. Another process may write one at any time."""
        names = self._names_of_invitation() + self._names_of_file()
        folders = [*self._user_folders, *self._state_dirs]
        paths = self._beside() + [folder / name for folder in folders for name in names]
        # A closed folder holds no pin: plain sites often run with another user's HOME, as in Docker.
        return [path for path in dict.fromkeys(paths) if os.path.lexists(path)]

    def _beside(self) -> list[Path]:
        if self._file is None:
            return []
        # A link may be replaced, and its target may be used directly.
        files = (self._file, self._file.resolve())
        return [file.with_name(f"{file.name}.pin") for file in files]

    def _names_of_invitation(self) -> list[str]:
        invitation = self.invitation
        if invitation is None:
            return []
        # The token outlasts every renewal, and the names outlast ``invite --replace``.
        return [
            _name("token", invitation.member, invitation.token),
            _name("series", invitation.member, invitation.series, delivered_origin(invitation)),
        ]

    def _names_of_file(self) -> list[str]:
        return [] if self._file is None else [_name("file", str(self._file))]


def _name(*identity: str) -> str:
    digest = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
    return f"invitation-{digest[:24]}.pin"


def _write(path: Path, fingerprint: str) -> bool:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("w", encoding="utf-8") as file:
            json.dump({"version": _VERSION, "roster": fingerprint}, file)
            file.flush()
            os.fsync(file.fileno())
        flush_folder(path.parent)
    except OSError:
        return False
    return True
