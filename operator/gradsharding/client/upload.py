"""Validate a model update and upload it."""

from __future__ import annotations

import dataclasses
import os
import warnings
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding.client.access import PART_BYTES
from gradsharding.client.content import check_update, content_of
from gradsharding.client.folder import single_weights_file, upload_folder
from gradsharding.client.sending import Uploaded, send
from gradsharding.errors import UpdateError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from gradsharding.client.access import Access
    from gradsharding.client.content import Update
    from gradsharding.client.sending import Progress
    from gradsharding.errors import ModelWarning
    from gradsharding.formats import UpdateHeader

    Check = Callable[[UpdateHeader], Iterable[ModelWarning] | None]

__all__ = ["Uploaded", "suffix_of", "upload"]


def upload(
    update: Update,
    store: Access,
    key: str,
    *,
    num_examples: int | None = None,
    weighted: bool = True,
    replace: bool = False,
    snapshot: bool = False,
    part_bytes: int = PART_BYTES,
    parallel: int = 4,
    progress: Progress = lambda _done, _all: None,
    check: Check | None = None,
) -> Uploaded:
    """Validate and upload a model update, resuming if interrupted.

    The call is idempotent: nothing is sent if the key already holds the same content. Where the ETag
    cannot show that, as with SSE-KMS, the stored object is read and compared.

    Args:
        update: Tensors, a file, or a folder with a checkpoint. The files and index of a checkpoint
            go into the folder ``key``; a folder's only file is stored as ``<key>.safetensors``.
        store: The bucket, as a ``Store`` or ``UrlAccess``.
        key: The object key.
        num_examples: The update's weight, unless the file specifies it.
        weighted: Require a number of examples, as rounds with ``weighting: NumExamples`` do.
        replace: Overwrite other content under the key.
        snapshot: Copy the tensors first. Use this if another thread may modify them during the
            upload.
        part_bytes: Preferred part size. A URL file specifies its own.
        parallel: Number of parts in flight.
        progress: Callback receiving (bytes_done, total_bytes).
        check: Callback receiving the update's header before anything is sent. It may raise
            UpdateError or return warnings.

    Returns:
        The key, size and ETag of the stored update, the number of bytes sent, and any warnings.
        Those are also issued with ``warnings.warn`` before anything is sent.

    Raises:
        UpdateError: A round would reject the update, or it changed during the upload.
        StoreRefused: The store denied a request, the key holds other content (code ``KeyExists``),
            or every attempt was damaged in transit (code ``BadDigest``).
        StoreUnreachable: The store did not respond after retries.
    """
    found: list[ModelWarning] = []

    def inspect(header: UpdateHeader) -> None:
        found.extend((check and check(header)) or ())
        for warning in found:
            warnings.warn(warning, stacklevel=3)

    if not isinstance(update, str | os.PathLike):
        if weighted and num_examples is None:
            raise UpdateError(
                "num_examples is required to weight the update: pass it, or pass weighted=False "
                "if the round uses weighting: Uniform or Explicit"
            )
    elif Path(update).is_dir() and (alone := single_weights_file(Path(update))):
        update, key = alone, f"{key.rstrip('/').removesuffix('.safetensors')}.safetensors"
    elif Path(update).is_dir():
        done = upload_folder(
            Path(update),
            store,
            key,
            num_examples=num_examples,
            weighted=weighted,
            replace=replace,
            part_bytes=part_bytes,
            parallel=parallel,
            progress=progress,
            inspect=inspect,
        )
        return dataclasses.replace(done, warnings=tuple(found))
    with content_of(update, key, num_examples, snapshot=snapshot) as content:
        header, metadata = check_update(content, key, num_examples, weighted=weighted)
        inspect(header)
        done = send(
            content,
            store,
            key,
            metadata,
            replace=replace,
            part_bytes=part_bytes,
            parallel=parallel,
            progress=progress,
        )
    return dataclasses.replace(done, warnings=tuple(found))


def suffix_of(update: Update) -> str:
    """Return the suffix that follows the client's name in the key; empty for several files."""
    if isinstance(update, str | os.PathLike):
        if Path(update).is_dir() and single_weights_file(Path(update)) is None:
            return ""
        if Path(update).suffix == ".npy":
            return ".npy"
    return ".safetensors"
