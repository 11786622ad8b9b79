"""Keep a pristine copy of a series' model, and bring it up to date with patches."""

import shutil
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.transfer_sizes import patch_piece_size
from gradsharding._site.federation.lineage import Lineage, ModelVersion
from gradsharding._site.federation.state_folder import RESUMABLE, StateFolder
from gradsharding._site.model_files.filesystem import (
    explain_full_disk,
    remove_file,
    replace_file,
    replacing,
)
from gradsharding._site.model_files.patching import apply_patch
from gradsharding._site.transport.download import Downloaded
from gradsharding._site.transport.objects.options import DownloadOptions, Progress
from gradsharding._site.transport.objects.receiving import PartialDownload, Source
from gradsharding._site.transport.objects.shard_files import join_shards
from gradsharding._site.transport.objects.verifying import Verifier
from gradsharding._site.transport.sources.checksums import checksum_of, new_checksum
from gradsharding.errors import ObjectGone, StoreRefused, UpdateError

_RECORD = "model"
_FILE = "model.safetensors"


class NeedsFullModel(Exception):
    """The copy cannot be brought up to date. The message is the reason, or empty without a copy."""


class ModelCopy:
    """The copy in an opened state folder.

    Args:
        state: The folder.
        on_change: Receives the file whenever it holds another model, and whether a patch led there.

    Attributes:
        path: The model file.
        bytes_received: The bytes of all patches that were downloaded, whether or not they helped.
    """

    def __init__(self, state: StateFolder, on_change: Callable[[Path, bool], object]) -> None:
        self._state = state
        self._on_change = on_change
        self.path = state.path / _FILE
        record = state.read(_RECORD)
        # A copy that cannot be verified counts as absent, which costs one download.
        self._record = record if "checksum" in record else {}
        self.bytes_received = 0

    @property
    def checked(self) -> str:
        """The kind of check that the model passed, as in ``Downloaded.checked``."""
        return str(self._record["checked"])

    @property
    def version(self) -> ModelVersion | None:
        """The model that the copy was made of, or None if there is no copy."""
        return ModelVersion(*self._record["version"]) if self._record else None

    def keep(self, key: str, done: Downloaded) -> None:
        """Replace the copy with a model that was just downloaded in full."""
        remove_file(self.path)
        with explain_full_disk(self.path, "for a copy of the model", needed=done.bytes):
            replace_file(_copy_of(done, self._state.scratch / _FILE), self.path)
        self._write(ModelVersion(key, done.etag), str(checksum_of(self.path)), done.checked)
        self._on_change(self.path, False)

    def update(self, lineage: Lineage, options: DownloadOptions, patching: Progress) -> None:
        """Make the copy equal to the lineage's model, and verify it.

        ``patching`` receives the bytes of each model that is rebuilt.

        Raises:
            NeedsFullModel: That is impossible, or would transfer more than the model.
            StoreError: A manifest could not be requested, or the store is unreachable.
        """
        if (version := self.version) is None:
            raise NeedsFullModel
        if version == lineage.latest:
            self._verify()
            return
        rounds = _rounds_since(version, lineage)
        # A rebuilt model with the right checksums needs no other proof, so the copy is hashed only
        # to explain a failure.
        if not self.path.exists():
            self._verify()
        done = 0
        total = sum(patch.size for patch, _, _ in rounds)
        file = self._state.scratch / f"{RESUMABLE}.patch"
        for patch, version, manifest in rounds:
            piece_bytes = patch_piece_size(patch.size, options.piece_bytes)
            settings = replace(options.within(done, total), piece_bytes=piece_bytes)
            transfer = PartialDownload(lineage.store, patch, file, settings)
            try:
                checksum = self._apply(transfer, manifest.parts, patching)
            except (ObjectGone, StoreRefused, UpdateError) as error:
                self._verify()
                raise NeedsFullModel(f"cannot use the patch {patch.key!r}: {error}") from None
            self._write(version, checksum, "sha256")
            self._on_change(self.path, True)
            done += patch.size

    def _apply(
        self, transfer: PartialDownload, parts: Sequence[tuple[int, str]], progress: Progress
    ) -> str:
        """Download a patch, and meanwhile rebuild the copy, which must then have these parts.

        Returns the checksum of the bytes as they were computed, so any later damage shows.
        """
        patch = transfer.share()
        rebuilt = self._state.scratch / _FILE
        verifier = Verifier(parts)
        checksum = new_checksum()

        def rebuild() -> None:
            size = sum(part_size for part_size, _ in parts)
            with (
                explain_full_disk(rebuilt, "for the patched model", needed=size),
                replacing(rebuilt, sync=False, spare=self._state.take_spare()) as file,
                # Without a buffer, which would read ahead into what the spare file held before.
                Path(file.name).open("rb", buffering=0) as written,
                closing(apply_patch(self.path, patch)) as chunks,
            ):
                for chunk in chunks:
                    checksum.update(chunk)
                    file.write(chunk)
                    if verifier.has_lanes:  # they read the file, so no part is held in memory
                        file.flush()
                        verifier.advance(written, file.tell())
                    else:
                        verifier.update(chunk)
                    progress(file.tell(), size)

        with patch.alongside(rebuild) as rebuilding:
            self.bytes_received += transfer.run()
        rebuilding.result()
        transfer.finish()  # a patch has no checksum: the rebuilt model is verified instead
        with rebuilt.open("rb") as finished:
            has_parts = verifier.finish(finished)
        if not has_parts:
            remove_file(rebuilt)
            raise UpdateError("the rebuilt model does not have the checksums in the manifest")
        self._state.replace(rebuilt, self.path)
        return checksum.finish().hex()

    def _verify(self) -> None:
        if checksum_of(self.path) != self._record["checksum"]:
            raise NeedsFullModel(f"the local copy {self.path} is damaged or missing")

    def _write(self, version: ModelVersion, checksum: str, checked: str) -> None:
        self._record = {"version": version, "checksum": checksum, "checked": checked}
        self._state.write(_RECORD, self._record)


def _copy_of(done: Downloaded, target: Path) -> Path:
    """Write a downloaded model to ``target`` as the file that the store holds."""
    if done.stored_header is None:
        return shutil.copyfile(done.path, target)
    shards = [done.path / name for name in done.files if name.endswith(".safetensors")]
    return join_shards(done.stored_header, shards, target)


def _rounds_since(
    start: ModelVersion, lineage: Lineage
) -> list[tuple[Source, ModelVersion, Manifest]]:
    """List each patch to apply, in order, with the model that it yields. Raises NeedsFullModel."""
    rounds = []
    total = 0
    for step in lineage.back_to(start):
        if step is None or (patch := step[1].patch) is None or not patch.etag or not patch.bytes:
            break
        rounds.append((Source(patch.key, patch.bytes, patch.etag), *step))
        total += patch.bytes
        if total >= lineage.model.bytes:
            raise NeedsFullModel(f"the patches since {start.key!r} are larger than the model")
    else:
        if rounds:
            return rounds[::-1]
    raise NeedsFullModel(f"no readable manifests list patches that start from {start.key!r}")
