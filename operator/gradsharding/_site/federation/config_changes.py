"""Warn when the config files that a site downloads differ from those of its last download.

A loader may run code that a config names, so a change deserves a look. The site hashes its own
copies, because the coordinator chooses the ETags, and stores the hashes for the next restart.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._site.federation.user_folder import user_state_folder
from gradsharding._site.model_files.filesystem import replacing, sha256_of
from gradsharding.formats.header import listed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._site.transport.connection.waiting import Tell
    from gradsharding._site.transport.download import Downloaded

log = logging.getLogger("gradsharding.client")


class ConfigChanges:
    """The hashes of the config files that one site last received from one series.

    Args:
        identity: Names the site and the series, in a way that the coordinator cannot change.
        state_dir: The folder for the record, or None for the user's state folder.
    """

    def __init__(self, identity: Sequence[str], state_dir: Path | None) -> None:
        digest = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
        self._name = f"config-{digest[:24]}.json"
        self._state_dir = state_dir
        self._last: dict[str, str] | None = None

    def observe(
        self, done: Downloaded, config_folder: str | os.PathLike[str] | None, tell: Tell
    ) -> None:
        """Compare a download with the one before. One without config folder receives no files."""
        folder = _folder_of(done, config_folder)
        if folder is None:
            return
        current = {name: digest for name in done.config if (digest := sha256_of(folder / name))}
        last = self._read() if self._last is None else self._last
        if last is not None and current != last:
            tell(
                f"the model's config files differ from the last download ({_changes(last, current)})"
                f": inspect them in {folder}, because some loaders run code that a config names"
            )
        if current != last:
            self._write(current)
        self._last = current

    def _path(self, *, has_files: bool = False) -> Path:
        """Locate the record. A series that never has config files leaves nothing in ``state_dir``."""
        if self._state_dir is not None and (has_files or (self._state_dir / self._name).exists()):
            return self._state_dir / self._name
        return user_state_folder() / self._name

    def _read(self) -> dict[str, str] | None:
        try:
            record = json.loads(self._path().read_bytes())
        except OSError, ValueError:
            return None
        return record if isinstance(record, dict) else None

    def _write(self, hashes: dict[str, str]) -> None:
        try:
            path = self._path(has_files=bool(hashes))
            path.parent.mkdir(parents=True, exist_ok=True)
            with replacing(path, sync=False, is_shared=True) as file:
                file.write(json.dumps(hashes).encode())
        except OSError as error:
            log.warning("a change of config files during a restart will go unnoticed: %s", error)


def _folder_of(done: Downloaded, config_folder: str | os.PathLike[str] | None) -> Path | None:
    if done.stored_header is not None and config_folder is not None:  # shards
        return Path(config_folder)
    if done.path.is_dir():
        return done.path
    if done.files:  # a single-file model that was downloaded into a folder
        return done.path.parent
    return None if config_folder is None else Path(config_folder)


def _changes(last: dict[str, str], current: dict[str, str]) -> str:
    kinds = {
        "changed": {name for name in current.keys() & last.keys() if current[name] != last[name]},
        "added": current.keys() - last.keys(),
        "removed": last.keys() - current.keys(),
    }
    return "; ".join(f"{kind}: {listed(sorted(names))}" for kind, names in kinds.items() if names)
