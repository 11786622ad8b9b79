"""Download and upload in a series that takes deltas: one with compression or late updates.

Importing this loads numpy.
"""

from __future__ import annotations

import logging
import os
import warnings
import weakref
from contextlib import closing
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gradsharding._site.federation.compression_checks.checks import CompressionChecks
from gradsharding._site.federation.lineage import Lineage
from gradsharding._site.federation.local_update import local_update
from gradsharding._site.federation.participation import SentUpdate
from gradsharding._site.federation.rejections import rejection_of
from gradsharding._site.federation.state_folder import RESUMABLE, StateFolder
from gradsharding._site.federation.training_check import check_training
from gradsharding._site.federation.transfers.downloaded_base import aggregated_tensors, selection_of
from gradsharding._site.federation.transfers.error_feedback import ErrorFeedback, seal_residual
from gradsharding._site.federation.transfers.model_copy import ModelCopy, NeedsFullModel
from gradsharding._site.federation.transfers.plain import PlainTransfer, takes_deltas
from gradsharding._site.model_files.compressing import DeltaRules, encode_delta
from gradsharding._site.model_files.filesystem import remove_file
from gradsharding._site.model_files.growing import GrowingFile
from gradsharding._site.model_files.left_out import collected_warnings
from gradsharding._site.model_files.locating import read_header
from gradsharding._site.transport.download import (
    DownloadRequest,
    download_copy,
    download_from_copy,
    download_model,
)
from gradsharding._site.transport.objects.manifest import ManifestCache
from gradsharding._site.transport.objects.mapping_limit import warn_if_unmappable
from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.errors import ResourceError
from gradsharding.formats import safetensors
from gradsharding.formats.names import is_of
from gradsharding_reducer.task import DELTAS, QUANTIZATIONS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from gradsharding._site.federation.local_update import LocalUpdate
    from gradsharding._site.federation.transfers.base import TransferSetup
    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.connection.waiting import Tell
    from gradsharding._site.transport.download import Downloaded
    from gradsharding._site.transport.objects.options import Progress
    from gradsharding._site.transport.objects.sending import Uploaded
    from gradsharding._site.transport.sources.content import Update

log = logging.getLogger("gradsharding.client")

_SENT = "sent"


class DeltaTransfer(PlainTransfer):
    """Turn a trainer's full models into deltas, and any patches into full models."""

    def __init__(self, setup: TransferSetup) -> None:
        super().__init__(setup)
        self._removal: weakref.finalize[[], DeltaTransfer] | None = None
        self._has_resumed = False

    @cached_property
    def _state(self) -> StateFolder:
        return self._setup.state_folder()

    @cached_property
    def _checks(self) -> CompressionChecks:
        return CompressionChecks(self._state, self._setup.last_wait.warn_once)

    def suits(self, pointer: Pointer) -> bool:
        """Check that the series wants deltas."""
        return takes_deltas(pointer)

    def observe(self, pointer: Pointer) -> None:
        """Resume after a restart, and schedule the removal of a finished series' state.

        The copy is still needed if the caller downloads the final model, so it is removed by that
        download, or else by ``close``, or with this object or the process.
        """
        if pointer.max_staleness is not None and not self._has_resumed:
            self._has_resumed = True
            self._resume(pointer)
        if pointer.state is SeriesState.FINISHED and self._removal is None:
            self._removal = weakref.finalize(self, self._state.remove)
        elif pointer.state is not SeriesState.FINISHED and self._removal is not None:
            self._removal.detach()  # the series was extended
            self._removal = None

    def close(self) -> None:
        """Remove the state folder if the series has finished."""
        if self._removal is not None:
            self._removal()

    def _resume(self, pointer: Pointer) -> None:
        """Adopt the upload from before a restart, which a member cannot see in the store."""
        record = self._state.read(_SENT)
        if not record:
            return
        sent_for = Pointer.from_json(record["pointer"].encode(), str(self._state.path))
        participation = self._setup.participation
        if rejection_of(sent_for.round, self._access, participation) is not None:
            return  # the restart is the site's way to correct it
        participation.record_upload(sent_for, record["etag"])
        # With another deadline, the series may have been deleted and started again.
        if (sent_for.round, sent_for.deadline) == (pointer.round, pointer.deadline):
            self._delivery.adopt(SentUpdate(pointer, record["etag"]))

    def download(
        self, pointer: Pointer, path: str | os.PathLike[str], tell: Tell, options: dict[str, Any]
    ) -> Downloaded:
        """Rebuild the model from the copy and patches, or else download all of it."""
        manifests = self._access.manifests
        lineage = lineage_of(self._access.store, pointer, manifests)
        is_last = pointer.state is SeriesState.FINISHED
        model = lineage.model
        options = {"config": pointer.config, **options}
        with self._state.opened():
            copy = self._copy(pointer)
            known = self._state.read("config")
            if options.get("known_config") is None:
                options["known_config"] = known
            settings = DownloadOptions(**options)
            with self._state.writing():
                # This frees the space of one residual for the rebuilt model.
                self._settle(lineage, pointer)
                is_current = self._update(copy, lineage, pointer, tell, settings)
            if is_current:
                log.info("rebuilt the model from %d bytes of patches", copy.bytes_received)
                if settings.shard_size is None:
                    warn_if_unmappable(model.key, model.bytes)
                manifest = lineage.manifest(lineage.latest)
                request = DownloadRequest(lineage.store, model.key, manifest, settings)
                done = replace(
                    download_from_copy(request, model, copy.path, path), checked=copy.checked
                )
            else:
                self._state.free_spare()
                done = download_model(lineage.store, model, path, settings, manifests)
                if not is_last:
                    with self._state.writing():
                        copy.keep(model.key, done)
            self._state.write("config", known)
        if is_last:
            self._state.remove()
        return replace(done, bytes_received=done.bytes_received + copy.bytes_received)

    def _send(self, pointer: Pointer, update: Update, options: dict[str, Any]) -> Uploaded:
        """Encode an update against the pointer's model, while uploading it."""
        lineage = lineage_of(self._access.store, pointer, self._access.manifests)
        scratch = self._state.scratch
        tell = self._setup.last_wait.tell
        weighted = options.get("weighted", True)
        snapshot = options.get("snapshot", False)
        parallel = options.get("parallel", DownloadOptions.parallel)
        with (
            local_update(
                update, options.get("num_examples"), weighted=weighted, snapshot=snapshot
            ) as local,
            self._state.opened(),
            self._state.writing(),
        ):
            feedback = self._settle(lineage, pointer)
            base = self._base(lineage, pointer, tell, parallel)
            header = read_header(base, safetensors)
            tensors = aggregated_tensors(base, pointer)
            check_training(local, tensors, pointer, self._setup.last_wait)
            if local.is_encoded:
                sent = self._delivery.send_selected(pointer, update, header, options)
                return self._remember(pointer, sent)
            rules = delta_rules(pointer)
            as_marked = rules._replace(holds_deltas=local.holds_deltas(pointer.content))
            self._checks.check_update(local.tensors, tensors, as_marked)
            keeps_residual = (
                rules.encoding is not None and QUANTIZATIONS[rules.encoding].keeps_residual
            )
            left = scratch / "residual.safetensors"
            with collected_warnings() as found:
                delta = encode_delta(
                    local.weights,
                    base,
                    rules,
                    residual=feedback.residual() if keeps_residual else None,
                    next_residual=left if keeps_residual else None,
                    metadata=local.metadata,
                    spare=self._state.take_spare() if keeps_residual else None,
                )
            found[:0] = local.warnings
            for warning in found:
                warnings.warn(warning, stacklevel=3)
            file = GrowingFile(scratch / "update.safetensors", delta.size)
            encoding = partial(self._setup.step_progress, "encoding")

            def encode() -> str | None:
                with closing(delta.chunks) as chunks:
                    file.write(_then_check(_counted(chunks, delta.size, encoding), local))
                return seal_residual(left) if keeps_residual else None

            with file.alongside(encode) as digest:
                file.wait(1)  # the header
                sent = self._delivery.send(pointer, file, header, options)
            # Without bytes, the key holds an earlier update that cannot be read.
            if sent.bytes and keeps_residual:
                feedback.record(sent, left, digest.result())
            self._remember(pointer, sent)
        return replace(sent, warnings=(*found, *sent.warnings))

    def _remember(self, pointer: Pointer, sent: Uploaded) -> Uploaded:
        """Record an upload that later rounds may use.

        A crash before this costs one round of training: rounds never use an update together with,
        or after, a later one of the same member.
        """
        if pointer.max_staleness is not None:
            self._state.write(_SENT, {"pointer": pointer.to_json().decode(), "etag": sent.etag})
        return sent

    def _settle(self, lineage: Lineage, pointer: Pointer) -> ErrorFeedback:
        feedback = ErrorFeedback(self._state)
        feedback.advance(
            lineage,
            lambda key: is_of(self._access.client, key, pointer.prefix),
            pointer.restart_round,
        )
        return feedback

    def _copy(self, pointer: Pointer) -> ModelCopy:
        """Open the copy. A sampled site thus checks the models of the rounds that it missed, too."""

        def check(model: Path, is_patched: bool) -> None:
            tensors = partial(aggregated_tensors, model, pointer)
            self._checks.check_model(tensors, delta_rules(pointer), is_next=is_patched)

        return ModelCopy(self._state, check)

    def _base(self, lineage: Lineage, pointer: Pointer, tell: Tell, parallel: int) -> Path:
        """Return the verified copy of the round's model, which is downloaded if necessary."""
        copy = self._copy(pointer)
        model = lineage.model
        settings = DownloadOptions(parallel)
        if not self._update(copy, lineage, pointer, tell, settings):
            self._state.free_spare()
            file = self._state.scratch / f"{RESUMABLE}.safetensors"
            done = download_copy(lineage.store, model, file, settings, self._access.manifests)
            copy.keep(model.key, done)
            remove_file(file)
        return copy.path

    def _update(
        self,
        copy: ModelCopy,
        lineage: Lineage,
        pointer: Pointer,
        tell: Tell,
        options: DownloadOptions,
    ) -> bool:
        """Bring the copy up to date, or report why the full model is needed and return False."""
        if pointer.compression is None and copy.version != lineage.latest:
            return False  # there are no patches
        try:
            copy.update(lineage, options, partial(self._setup.step_progress, "patching"))
        except NeedsFullModel as error:
            if str(error):
                tell(f"downloading the full model: {error}")
            return False
        return True


def lineage_of(store: Access, pointer: Pointer, manifests: ManifestCache | None = None) -> Lineage:
    """Return the history of the pointer's model. Raises ResourceError unless it is one file."""
    if pointer.model is None or not pointer.model.key.endswith(".safetensors"):
        raise ResourceError(
            f"the series {pointer.series!r} takes deltas, but its pointer names no single-file model: "
            "contact the owner of the series"
        )
    return Lineage(store, pointer.model, manifests or ManifestCache())


def delta_rules(pointer: Pointer) -> DeltaRules:
    """Return what the pointer's round expects of a delta."""
    is_selected = selection_of(pointer).takes
    encoding = pointer.compression and pointer.compression.lower()
    return DeltaRules(encoding, pointer.content == DELTAS, pointer.buffers, is_selected)


def _then_check(
    chunks: Iterable[bytes | memoryview], local: LocalUpdate
) -> Iterator[bytes | memoryview]:
    """Fail before the delta ends if the tensors have changed, so that it is never stored."""
    yield from chunks
    local.check_unchanged()


def _counted(
    chunks: Iterable[bytes | memoryview], size: int, progress: Progress
) -> Iterator[bytes | memoryview]:
    done = 0
    for chunk in chunks:
        yield chunk
        done += memoryview(chunk).nbytes
        progress(done, size)
