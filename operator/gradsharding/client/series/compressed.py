"""Download and upload in a series that takes deltas: one with compression or late updates.

Importing this loads numpy.
"""

from __future__ import annotations

import os
import warnings
import weakref
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from gradsharding.api.pointer import Pointer, SeriesState, Validation
from gradsharding.client.connection.url_access import UrlAccess
from gradsharding.client.download import DownloadRequest, download, download_from_copy
from gradsharding.client.series.error_feedback import ErrorFeedback, seal_residual
from gradsharding.client.series.lineage import Lineage
from gradsharding.client.series.local_update import local_update
from gradsharding.client.series.model_copy import ModelCopy, NeedsFullModel
from gradsharding.client.series.participation import SentUpdate, is_of
from gradsharding.client.series.state_folder import RESUMABLE, state_folder
from gradsharding.client.transfer.options import DownloadOptions
from gradsharding.errors import ResourceError
from gradsharding.formats import safetensors
from gradsharding.formats.selection import TensorPatterns
from gradsharding.model_files.compressing import DeltaRules, encode_delta
from gradsharding.model_files.deltas import NonFiniteDelta
from gradsharding.model_files.growing import GrowingFile
from gradsharding.model_files.left_out import collected_warnings
from gradsharding.model_files.locating import read_header
from gradsharding_reducer.task import DELTAS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from gradsharding.client.connection.access import Access
    from gradsharding.client.connection.waiting import Tell
    from gradsharding.client.download import Downloaded
    from gradsharding.client.series.local_update import LocalUpdate
    from gradsharding.client.sources.content import Update
    from gradsharding.client.transfer.sending import Uploaded
    from gradsharding.formats import UpdateHeader

    Send = Callable[[Update, UpdateHeader, dict[str, Any]], Uploaded]
    """Checks an update against the model's header, and uploads it with these options."""

__all__ = ["CompressedTransfers", "NonFiniteDelta"]

_SENT = "sent"


class CompressedTransfers:
    """Turn a trainer's full models into deltas, and any patches into full models."""

    def __init__(self, state_dir: Path | None, store: Access, pointer: str, client: str) -> None:
        identity = (store.bucket, pointer, client)
        self._state, self._client = state_folder(state_dir, endpoint_of(store), identity), client
        self._removal: weakref.finalize[[], CompressedTransfers] | None = None

    def observe(self, now: Pointer) -> None:
        """Schedule the removal of the state once the series has finished.

        The copy is still needed if the caller downloads the final model, so it is removed by that
        download, or else with this object or the process.
        """
        if now.state is SeriesState.FINISHED and self._removal is None:
            self._removal = weakref.finalize(self, self._state.remove)
        elif now.state is not SeriesState.FINISHED and self._removal is not None:
            self._removal.detach()  # the series was extended
            self._removal = None

    def last_sent(self) -> SentUpdate | None:
        """Return the last upload to a series with late updates, which may precede a restart."""
        if not (record := self._state.read(_SENT)):
            return None
        pointer = Pointer.from_json(record["pointer"].encode(), str(self._state.path))
        return SentUpdate(pointer, record["etag"])

    def download(
        self,
        store: Access,
        now: Pointer,
        path: str | os.PathLike[str],
        tell: Tell,
        options: dict[str, Any],
    ) -> Downloaded:
        """Write the pointer's model to ``path``. ``options`` are those of ``download``."""
        lineage, is_last = lineage_of(store, now), now.state is SeriesState.FINISHED
        model, options = lineage.model, {"config": now.config, **options}
        with self._state.opened():
            copy, known = ModelCopy(self._state), self._state.read("config")
            if options.get("known_config") is None:
                options["known_config"] = known
            settings = DownloadOptions(**options)
            with self._state.writing():
                self._settle(lineage, now)  # frees the space of one residual for the rebuilt model
                is_current = _update(copy, lineage, now, tell, settings)
            if is_current:
                manifest = lineage.manifest(lineage.latest)
                request = DownloadRequest(lineage.store, model.key, manifest, settings)
                done = replace(
                    download_from_copy(request, model, copy.path, path), checked=copy.checked
                )
            else:
                self._state.free_spare()
                done = download(lineage.store, model.key, path, pointed=model, **options)
                if not is_last:
                    with self._state.writing():
                        copy.keep(model.key, done)
            self._state.write("config", known)
        if is_last:
            self._state.remove()
        return replace(done, bytes_received=done.bytes_received + copy.bytes_received)

    def upload(
        self,
        store: Access,
        now: Pointer,
        update: Update,
        tell: Tell,
        options: dict[str, Any],
        send: Send,
    ) -> Uploaded:
        """Encode an update against the pointer's model, and pass it to ``send``."""
        lineage, scratch = lineage_of(store, now), self._state.scratch
        weighted, snapshot = options.get("weighted", True), options.get("snapshot", False)
        with (
            local_update(
                update, options.get("num_examples"), weighted=weighted, snapshot=snapshot
            ) as local,
            self._state.opened(),
            self._state.writing(),
        ):
            feedback, base = self._settle(lineage, now), self._base(lineage, now, tell)
            header = read_header(base, safetensors)
            if local.is_encoded:
                return self._remember(now, send(update, header, options))
            left = scratch / "residual.safetensors"
            with collected_warnings() as found:
                delta = encode_delta(
                    local.weights,
                    base,
                    delta_rules(now),
                    residual=feedback.residual(),
                    next_residual=left,
                    metadata=local.metadata,
                    spare=self._state.take_spare(),
                )
            found[:0] = local.warnings
            for warning in found:
                warnings.warn(warning, stacklevel=3)
            file = GrowingFile(scratch / "update.safetensors", delta.size)

            def encode() -> str | None:
                with closing(delta.chunks) as chunks:
                    file.write(_then_check(chunks, local))
                return seal_residual(left)

            with file.alongside(encode) as digest:
                file.wait(1)  # the header
                sent = send(file, header, options)
            # Without bytes, the key holds an earlier update that cannot be read.
            if sent.bytes and now.compression is not None:
                feedback.record(sent, left, digest.result())
            self._remember(now, sent)
        return replace(sent, warnings=(*found, *sent.warnings))

    def _remember(self, now: Pointer, sent: Uploaded) -> Uploaded:
        """Record an upload that later rounds may use.

        A crash before this costs one round of training: rounds never use an update together with,
        or after, a later one of the same member.
        """
        if now.max_staleness is not None:
            self._state.write(_SENT, {"pointer": now.to_json().decode(), "etag": sent.etag})
        return sent

    def _settle(self, lineage: Lineage, now: Pointer) -> ErrorFeedback:
        feedback = ErrorFeedback(self._state)
        feedback.advance(lineage, lambda key: is_of(self._client, key, now.prefix))
        return feedback

    def _base(self, lineage: Lineage, now: Pointer, tell: Tell) -> Path:
        """Return the verified copy of the round's model, which is downloaded if necessary."""
        copy, model = ModelCopy(self._state), lineage.model
        if not _update(copy, lineage, now, tell, DownloadOptions()):
            self._state.free_spare()
            file = self._state.scratch / f"{RESUMABLE}.safetensors"
            copy.keep(model.key, download(lineage.store, model.key, file, pointed=model))
            file.unlink()
        return copy.path


def endpoint_of(store: Access) -> str:
    """Return the host of a store, which tells apart the state of series with equal keys."""
    url = store.urls.reads[0].url if isinstance(store, UrlAccess) else getattr(store, "origin", "")
    return urlsplit(url).netloc


def lineage_of(store: Access, now: Pointer) -> Lineage:
    """Return the history of the pointer's model. Raises ResourceError unless it is one file."""
    if now.model is None or not now.model.key.endswith(".safetensors"):
        raise ResourceError(
            f"the series {now.series!r} takes deltas, but its pointer names no single-file model: "
            "contact the owner of the series"
        )
    return Lineage(store, now.model)


def delta_rules(now: Pointer) -> DeltaRules:
    """Return what the pointer's round expects of a delta."""
    selection = now.validation or Validation()
    is_selected = TensorPatterns(selection.include, selection.exclude).takes
    encoding = now.compression and now.compression.lower()
    return DeltaRules(encoding, now.content == DELTAS, now.buffers, is_selected)


def _then_check(
    chunks: Iterable[bytes | memoryview], local: LocalUpdate
) -> Iterator[bytes | memoryview]:
    """Fail before the delta ends if the tensors have changed, so that it is never stored."""
    yield from chunks
    local.check_unchanged()


def _update(
    copy: ModelCopy, lineage: Lineage, now: Pointer, tell: Tell, options: DownloadOptions
) -> bool:
    """Bring the copy up to date, or report why the full model is needed and return False."""
    if now.compression is None and copy.version != lineage.latest:
        return False  # there are no patches
    try:
        copy.update(lineage, options)
    except NeedsFullModel as error:
        if str(error):
            tell(f"downloading the full model: {error}")
        return False
    return True
