"""Validate a model update and upload it."""

from __future__ import annotations

import dataclasses
import os
import warnings
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding._site.transport.objects.folder import upload_folder
from gradsharding._site.transport.objects.options import UploadOptions
from gradsharding._site.transport.objects.sending import Uploaded, send
from gradsharding._site.transport.objects.stored import origin_of
from gradsharding._site.transport.sources.content import (
    Content,
    FileContent,
    check_update,
    content_of,
    header_of,
    weight_metadata,
    with_metadata,
)
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.formats.metadata.metrics import (
    METRICS_LEFT_OUT,
    METRICS_OBJECT_METADATA,
    encoded,
    header_mark,
    marked_metrics,
)
from gradsharding.formats.metadata.num_examples import NUM_EXAMPLES, written

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.objects.options import Progress
    from gradsharding._site.transport.sources.content import Update
    from gradsharding.formats import UpdateHeader

    Check = Callable[[UpdateHeader], Iterable[ModelWarning] | None]

__all__ = ["Uploaded", "suffix_of", "upload"]


def upload(
    update: Update | Content,
    store: Access,
    key: str,
    *,
    num_examples: float | None = None,
    metrics: Mapping[str, Any] | None = None,
    weighted: bool = True,
    replace: bool = False,
    snapshot: bool = False,
    part_bytes: int = PART_BYTES,
    parallel: int = 4,
    progress: Progress = lambda _done, _all: None,
    check: Check | None = None,
    owns_key: bool = False,
) -> Uploaded:
    """Validate and upload a model update, resuming if interrupted.

    The call is idempotent: nothing is sent if the key already holds the same content. Where the ETag
    cannot show that, as with SSE-KMS, the stored object is read and compared.

    Args:
        update: Tensors, a file, a checkpoint's index, or a model folder. PyTorch checkpoints and
            ``.npz`` archives are converted, and their key gets the suffix ``.safetensors``. With a
            ``Store``, the files and index of a sharded folder go into the folder ``key``; any other
            folder is stored as ``<key>.safetensors``. Given an index or a ``UrlAccess``, the shards
            are stored as one file, without a local copy. The config fields that change what a
            folder's tensors mean are added to the uploaded metadata. ``FILE::KEY`` selects a
            checkpoint's nested state dict.
        store: The bucket, as a ``Store`` or ``UrlAccess``.
        key: The object key.
        num_examples: The update's weight, a whole number, unless the file specifies it.
        metrics: Up to 16 numbers to report, such as ``{"loss": 0.31}``. They replace any in the
            file. Invalid ones are dropped with a ``MetricsLeftOut`` warning.
        weighted: Require a number of examples, as rounds with ``weighting: NumExamples`` do.
        replace: Overwrite other content under the key.
        snapshot: Copy the tensors first. Use this if another thread may modify them during the
            upload.
        part_bytes: Preferred part size. By default, parts grow with the file from 16 MiB.
            Presigned URLs ignore it. Parts shrink if a gateway limits requests.
        parallel: Number of parts in flight.
        progress: Callback receiving (bytes_done, total_bytes).
        check: Callback receiving the update's header before anything is sent. It may raise
            UpdateError or return warnings. Encoded tensors have their decoded dtype and shape.
        owns_key: No other client uses this key. Otherwise a key that is named after the file or
            folder is checked for an upload from another path or machine.

    Returns:
        The key, size and ETag of the stored update, the number of bytes sent, and any warnings.
        Those are also issued with ``warnings.warn``.

    Raises:
        UpdateError: A round would reject the update, it cannot be converted, a folder holds no
            single complete model, the update changed during the upload, or the URLs are for a
            series with secure aggregation or of a site that has pinned a roster.
        StoreRefused: The store denied a request, the key holds other content (code ``KeyExists``),
            or every attempt was damaged in transit (code ``BadDigest``).
        StoreUnreachable: The store did not respond after retries.
    """
    # Imported here, so that importing the client stays fast.
    from gradsharding._site.transport.sources.conversion import (
        converted,
        converted_key,
        needs_conversion,
    )
    from gradsharding._site.transport.sources.model_folder import (
        config_metadata,
        find_model,
        is_safetensors_index,
    )

    if isinstance(store, UrlAccess):
        _require_plain_series(store)
    if num_examples is not None and not isinstance(num_examples, int):
        num_examples = int(written(num_examples))
    reported, found = header_mark(metrics)

    def inspect(header: UpdateHeader) -> None:
        if check is not None:
            found.extend(check(header) or ())
        for warning in found:
            warnings.warn(warning, stacklevel=3)

    def finish(done: Uploaded) -> Uploaded:
        for warning in done.warnings:
            warnings.warn(warning, stacklevel=3)
        return dataclasses.replace(done, warnings=(*found, *done.warnings))

    source = Path(update) if isinstance(update, str | os.PathLike) else None
    # Presigned URLs cannot store an origin, and each client has its own key.
    origin = None
    if source is not None and store.can_sign and not owns_key:
        origin = origin_of(source.parent if is_safetensors_index(source) else source, key)
    options = UploadOptions(parallel, progress, replace, part_bytes, origin)
    config: dict[str, str] = {}
    if source is not None and source.is_dir():
        model = find_model(source)
        config = config_metadata(source)
        found.extend(model.warnings)
        if model.is_multi_file and store.can_sign:
            weight_of = partial(weight_metadata, num_examples=num_examples, weighted=weighted)
            added = config | reported
            done = upload_folder(
                model.weights,
                store,
                key,
                options,
                added=added,
                weight_of=weight_of,
                inspect=inspect,
            )
            return finish(done)
        update = source = model.weights
        key = f"{key.rstrip('/').removesuffix('.safetensors')}.safetensors"
    # In the header, the weight needs no signature and does not prevent resuming.
    weighs_in_header = not store.can_sign and key.endswith(".safetensors")
    with ExitStack() as stack:
        if source is not None and source.suffix == ".npy" and needs_conversion(source):
            source, _ = stack.enter_context(converted(source, None))
            update = source
        if source is None and not isinstance(update, Content):
            require_weight(num_examples, weighted=weighted)
        elif source is not None and is_safetensors_index(source):
            if not key.endswith(".safetensors"):
                raise UpdateError(
                    f"invalid key {key!r}: the shards of an index are stored as one file, whose "
                    "key must end with .safetensors"
                )
            update = _merged_shards(source, stack)
            weighs_in_header = True
        elif source is not None and source.suffix == ".npy" and weighs_in_header:
            update = _as_safetensors(source, stack)
        elif source is not None and needs_conversion(source):
            key = converted_key(key)
            require_weight(num_examples, weighted=weighted)
            update, left_out = stack.enter_context(converted(source, num_examples))
            found.extend(left_out)
        content = stack.enter_context(content_of(update, key, num_examples, snapshot=snapshot))
        header, metadata = check_update(content, key, num_examples, weighted=weighted)
        if reported and not key.endswith(".safetensors"):  # the format has no metadata
            if store.can_sign:
                # Object metadata has no room for further metrics.
                metadata[METRICS_OBJECT_METADATA] = encoded(marked_metrics(reported))
            else:
                found.append(_metrics_need_header(key))
        elif config or reported or (metadata and weighs_in_header):
            weight = {NUM_EXAMPLES: str(num_examples)} if metadata else {}
            content = with_metadata(content, config | reported | weight)
            header, metadata = check_update(content, key, num_examples, weighted=weighted)
        inspect(header)
        done = send(content, store, key, metadata, options)
    return finish(done)


def _merged_shards(index: Path, stack: ExitStack) -> Content:
    """Present the files that an index lists as one, until ``stack`` ends."""
    from gradsharding._site.transport.sources.shards import OpenFiles, as_one_file, open_shards

    files, metadata = open_shards(index, stack.enter_context(OpenFiles()))
    return as_one_file(files, metadata)


def _as_safetensors(array: Path, stack: ExitStack) -> Content:
    """Present a ``.npy`` file as safetensors, the only format that URLs are signed for."""
    from gradsharding._site.transport.sources.shards import ModelFile, as_one_file
    from gradsharding.formats import HEADER_LIMIT, foreign, npy

    foreign.check_file(array)
    file = stack.enter_context(FileContent(array))
    if file.read(0, min(len(npy.MAGIC), file.size)) != npy.MAGIC:
        return file  # a safetensors file may have any name
    return as_one_file([ModelFile(file, header_of(file, npy, HEADER_LIMIT))], {})


def _require_plain_series(store: UrlAccess) -> None:
    """Raise UpdateError if the URLs, or the site's own record, call for a masked update."""
    from gradsharding._shared.secure.phases import Phase, message_key

    client = store.urls.client
    keys_message = message_key("", Phase.KEYS, client)
    if any(update_urls.key.endswith(keys_message) for update_urls in store.urls.updates):
        raise UpdateError(
            f"the URLs of {client!r} are for a series with secure aggregation, and the "
            "update would be sent unmasked: use Federation.upload with an identity and a roster"
        )
    if refusal := store.plain_refusal():
        raise UpdateError(refusal)


def suffix_of(update: Update | Content) -> str:
    """Return the suffix that follows the client's name in the key; empty for several files.

    This applies to an upload with credentials. URLs take every update as one safetensors file.

    Raises:
        UpdateError: A folder holds no single complete model.
    """
    from gradsharding._site.transport.sources.model_folder import find_model

    if isinstance(update, str | os.PathLike):
        if Path(update).is_dir():
            return "" if find_model(Path(update)).is_multi_file else ".safetensors"
        if Path(update).suffix == ".npy":
            return ".npy"
    return ".safetensors"


def _metrics_need_header(key: str) -> ModelWarning:
    return ModelWarning(
        METRICS_LEFT_OUT,
        f"metrics were left out of {key!r}, because a presigned URL cannot store them as object "
        "metadata: upload a .safetensors file instead",
    )


def require_weight(num_examples: int | None, *, weighted: bool) -> None:
    """Raise UpdateError if an update that cannot hold its own weight needs one and has none."""
    if weighted and num_examples is None:
        raise UpdateError(
            "num_examples is required to weight the update: pass it (--num-examples), or pass "
            "weighted=False (--uniform) if the round uses weighting: Uniform or Explicit"
        )
