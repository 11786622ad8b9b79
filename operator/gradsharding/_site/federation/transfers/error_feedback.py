"""Carry a client's quantization residual from round to round, and apply it at most once.

The record names the model at which the residual is valid. Moving it to a later model takes the
manifest of every round in between, and any update of this client in them may have included the
residual. A residual therefore survives only if none of those rounds used an update of this client,
and is replaced only by the one that the very update in the manifest left. Nothing has to be written
before an upload, and a folder that is restored from a backup is safe too.

No residual survives a restart of the series, even if the series continues from the recorded model:
the site's own training may be what was discarded.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from gradsharding._site.federation.lineage import ModelVersion
from gradsharding._site.model_files.filesystem import remove_file, replace_file, sha256_of
from gradsharding._site.transport.sources.checksums import checksum_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from gradsharding._site.federation.lineage import Lineage
    from gradsharding._site.federation.state_folder import StateFolder
    from gradsharding._site.transport.objects.sending import Uploaded

_RECORD = "residual"


class ErrorFeedback:
    """The residuals in an opened state folder.

    The *current* residual goes into every upload that starts from the recorded model. The *pending*
    one is what the last such upload left, and counts only once a manifest lists that upload.
    """

    def __init__(self, state: StateFolder) -> None:
        self._state = state
        self._record = state.read(_RECORD)
        self._current = state.path / "residual.safetensors"
        self._pending = state.path / "pending.safetensors"

    def advance(
        self, lineage: Lineage, is_own: Callable[[str], bool], restart_round: int | None
    ) -> None:
        """Settle the rounds up to the lineage's model. ``is_own`` recognizes this client's keys.

        ``restart_round`` is that of the pointer which names the model.

        Raises:
            StoreError: A manifest could not be requested. Nothing has changed.
        """
        if self._record.get("restart_round") != restart_round:
            self._record = {} if restart_round is None else {"restart_round": restart_round}
        record = self._record
        current = None
        if "version" in record and ModelVersion(*record["version"]) == lineage.latest:
            return
        if record.get("current") or record.get("pending"):
            used = _used_since(ModelVersion(*record["version"]), lineage, is_own)
            pending = record["pending"]
            if used == []:
                current = record["current"]
            elif pending is not None and used == [(pending["key"], pending["etag"])]:
                current = pending["sha256"]
                with suppress(FileNotFoundError):  # an interrupted call has moved it
                    self._state.replace(self._pending, self._current)
        remove_file(self._pending)
        if current is None:
            remove_file(self._current)
        self._write(version=lineage.latest, current=current, pending=None)

    def residual(self) -> Path | None:
        """Return the residual to add to the next delta, or None if there is no intact one."""
        expected = self._record["current"]
        if not expected:
            return None
        # Some stored records have the SHA-256, and nothing could recompute their residual.
        is_intact = checksum_of(self._current) == expected or sha256_of(self._current) == expected
        return self._current if is_intact else None

    def record(self, sent: Uploaded, residual: Path, checksum: str | None) -> None:
        """Keep the residual that a stored update left, with its checksum, as the pending one."""
        # The key keeps the name under which every release reads it.
        pending = {"key": sent.key, "etag": sent.etag, "sha256": checksum}
        replace_file(residual, self._pending)
        self._write(pending=pending)

    def _write(self, **changes: object) -> None:
        self._record |= changes
        self._state.write(_RECORD, self._record)


def seal_residual(residual: Path) -> str | None:
    """Sync a new residual, which nothing could recompute after a power failure, and hash it."""
    with residual.open("r+b") as file:  # Windows syncs only files that are open for writing
        os.fsync(file.fileno())
    return checksum_of(residual)


def _used_since(
    start: ModelVersion, lineage: Lineage, is_own: Callable[[str], bool]
) -> list[tuple[str, str | None]] | None:
    """List the key and ETag of this client's aggregated updates, or None if they are unknown."""
    used: list[tuple[str, str | None]] = []
    for step in lineage.back_to(start):
        if step is None:
            return None
        _, manifest = step
        used += [
            (participant.key, participant.etag)
            for participant in manifest.participants
            if is_own(participant.key)
        ]
    return used
