"""Upload a multi-file checkpoint.

All files are validated before any is sent. The index, which makes them an update, is sent last.
"""

from __future__ import annotations

import dataclasses
import json
from contextlib import ExitStack
from typing import TYPE_CHECKING

from gradsharding._site.transport.connection.operations import (
    IgnoreDenied,
    overwrite,
    read_if_exists,
)
from gradsharding._site.transport.objects.sending import Uploaded, send
from gradsharding._site.transport.objects.stored import KeyExists, collision_warning, key_exists
from gradsharding._site.transport.sources.content import (
    Content,
    ContentWithHeader,
    FileContent,
    header_of,
)
from gradsharding.errors import UpdateError
from gradsharding.formats import HEADER_LIMIT, checkpoint, foreign, safetensors
from gradsharding.formats.header import check_header_length
from gradsharding.formats.metadata.encoding import as_update, check_marked
from gradsharding.formats.names import INDEX_NAME, INDEX_NAMES

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.objects.options import Progress, UploadOptions
    from gradsharding.formats import UpdateHeader

WITHDRAWN = b"{}"
"""An index without files. It keeps rounds from mixing old and new files during a replacement."""


def upload_folder(
    index: Path,
    store: Access,
    key: str,
    options: UploadOptions,
    *,
    added: Mapping[str, str],
    weight_of: Callable[[Mapping[str, str]], Mapping[str, str]],
    inspect: Callable[[UpdateHeader], None],
) -> Uploaded:
    """Upload the files listed in an index, then the index, into the folder ``key``.

    The index is stored as INDEX_NAME, with the entries ``added`` in its metadata. ``weight_of`` turns
    the checkpoint's metadata into the index's object metadata. ``inspect`` receives the joined header
    before anything is sent.
    """
    prefix = key.rstrip("/")
    index_key = f"{prefix}/{INDEX_NAME}"
    options = dataclasses.replace(options, progress=_never_decreasing(options.progress))
    with ExitStack() as opened:
        index_file = opened.enter_context(FileContent(index))
        files, header = _open_checkpoint(index.parent, index_file, added, opened)
        metadata = weight_of(header.metadata)
        for name, content in files.items():
            store.cut(f"{prefix}/{name}", content.size, options.part_bytes)  # raises if too large
        inspect(header)
        size = sum(content.size for content in files.values())
        done: dict[str, Uploaded] = {}

        def put(name: str, replace: bool) -> Uploaded:
            before = sum(uploaded.bytes for uploaded in done.values())
            is_index = name == INDEX_NAME
            return send(
                files[name],
                store,
                f"{prefix}/{name}",
                metadata if is_index else {},
                dataclasses.replace(options.within(before, size), replace=replace),
            )

        has_no_index = _has_no_index(store, prefix)
        for name in files:
            try:
                done[name] = put(
                    name, replace=options.replace and has_no_index and name != INDEX_NAME
                )
            except KeyExists as error:
                is_leftover = has_no_index and name != INDEX_NAME and not error.has_other_origin
                if not (options.replace or is_leftover):
                    raise key_exists(
                        store.bucket,
                        prefix,
                        has_other_origin=error.has_other_origin,
                        is_unreadable=error.is_unreadable,
                    ) from None
                if name != INDEX_NAME and not has_no_index:
                    overwrite(store, index_key, WITHDRAWN)
                    has_no_index = True
                done[name] = put(name, replace=True)
    stored = sum(uploaded.bytes for uploaded in done.values())
    sent = sum(uploaded.bytes_sent for uploaded in done.values())
    warnings = (
        (collision_warning(prefix),) if any(uploaded.warnings for uploaded in done.values()) else ()
    )
    index_etag = done.pop(INDEX_NAME).etag
    etags = {name: uploaded.etag for name, uploaded in done.items()}
    return Uploaded(index_key, stored, checkpoint.digest(index_etag, etags), sent, warnings)


def _never_decreasing(progress: Progress) -> Progress:
    """Hide that a file counts from zero again if it is compared first, and then replaced."""
    highest = 0

    def report(done: int, total: int) -> None:
        nonlocal highest
        highest = max(highest, done)
        progress(highest, total)

    return report


def _has_no_index(store: Access, prefix: str) -> bool:
    """Check whether the stored files are leftovers of an interrupted upload, and may be replaced.

    A client without read permission leaves them alone.
    """
    with IgnoreDenied():
        return all(store.head(f"{prefix}/{name}") is None for name in INDEX_NAMES)
    return False


def _open_checkpoint(
    folder: Path, index_file: Content, added: Mapping[str, str], opened: ExitStack
) -> tuple[Mapping[str, Content], UpdateHeader]:
    """Validate a folder. Returns its files by name, the index last, and their joined header.

    Raises:
        UpdateError: A round would reject the update, with the same message.
    """
    # Imported here, so that importing the client stays fast.
    from gradsharding._site.transport.sources.shards import OpenFiles

    paths = {path.name: path for path in folder.iterdir() if path.is_file()}
    check_header_length(index_file.size, index_file.size, HEADER_LIMIT)
    text = bytes(index_file.read(0, index_file.size))
    index = checkpoint.parse_index(text)
    if added:
        text = _with_metadata(text, added)
        index = checkpoint.parse_index(text)
        index_file = ContentWithHeader(text, [(index_file, 0, 0)])
    checkpoint.check_complete(index, paths)
    for name in index.tensors:
        foreign.check_file(paths[name])
    shards = opened.enter_context(OpenFiles())
    files = {name: shards.add(paths[name]) for name in index.tensors}
    headers = checkpoint.headers_of(
        index,
        lambda name, limit: as_update(header_of(files[name], safetensors, limit)),
        HEADER_LIMIT - index_file.size,
    )
    header = checkpoint.joined(headers, index.metadata)
    check_marked(header)
    return {**files, INDEX_NAME: index_file}, header


def _with_metadata(index: bytes, added: Mapping[str, str]) -> bytes:
    document = json.loads(index)
    declared = document.get("metadata")
    document["metadata"] = {**(declared if isinstance(declared, dict) else {}), **added}
    return json.dumps(document, separators=(",", ":")).encode()


def stored_etag(store: Access, key: str) -> str | None:
    """Compute the ETag that a round uses for the checkpoint in the folder ``key``.

    Returns None without an index, and "" if the index is invalid or lists missing files.
    """
    action = f"read the index in {key!r}"
    response = read_if_exists(store, f"{key}/{INDEX_NAME}", action, limit=HEADER_LIMIT)
    if response is None:
        return None
    try:
        names = checkpoint.parse_index(response.body).tensors
    except UpdateError:
        return ""
    etags = {}
    for name in names:
        file = store.head(f"{key}/{name}")
        if file is None:
            return ""
        etags[name] = file.etag
    return checkpoint.digest(response.etag, etags)
