"""Upload a multi-file checkpoint.

All files are validated before any is sent. The index, which makes them an update, is sent last.
"""

from __future__ import annotations

import base64
import hashlib
from contextlib import ExitStack
from typing import TYPE_CHECKING

from gradsharding.client.content import Content, FileContent, header_of, weight_metadata
from gradsharding.client.sending import Uploaded, send
from gradsharding.errors import StoreRefused, UpdateError
from gradsharding.formats import HEADER_LIMIT, safetensors
from gradsharding.formats.checkpoint import (
    check_complete,
    digest,
    headers_of,
    joined,
    parse_index,
)
from gradsharding.formats.header import check_header_length
from gradsharding.formats.names import INDEX_NAME

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from gradsharding.client.access import Access
    from gradsharding.client.sending import Progress
    from gradsharding.formats import UpdateHeader

WITHDRAWN = b"{}"
"""An index without files. It keeps rounds from mixing old and new files during a replacement."""


def single_weights_file(folder: Path) -> Path | None:
    """Return the only weights file of a folder without an index, or None.

    ``save_pretrained`` writes small models and adapters this way.
    """
    # On network shares and exFAT disks, macOS keeps a file's extended attributes in "._<name>".
    files = [
        path
        for path in folder.glob("*.safetensors")
        if path.is_file() and not path.name.startswith("._")
    ]
    return files[0] if len(files) == 1 and not (folder / INDEX_NAME).exists() else None


def upload_folder(
    folder: Path,
    store: Access,
    key: str,
    *,
    num_examples: int | None,
    weighted: bool,
    replace: bool,
    part_bytes: int,
    parallel: int,
    progress: Progress,
    inspect: Callable[[UpdateHeader], None],
) -> Uploaded:
    """Upload the files listed in a folder's index, then the index, into the folder ``key``.

    The arguments and exceptions are those of ``upload``.
    """
    prefix = key.rstrip("/")
    index_key = f"{prefix}/{INDEX_NAME}"
    with ExitStack() as opened:
        files, header = _open_checkpoint(folder, opened)
        metadata = weight_metadata(header.metadata, num_examples, weighted=weighted)
        inspect(header)
        for name, content in files.items():
            store.cut(f"{prefix}/{name}", content.size, part_bytes)  # raises if a file is too large
        size = sum(content.size for content in files.values())
        done: dict[str, Uploaded] = {}

        def put(name: str, replace: bool) -> Uploaded:
            before = sum(one.bytes for one in done.values())
            return send(
                files[name],
                store,
                f"{prefix}/{name}",
                metadata if name == INDEX_NAME else {},
                replace=replace,
                part_bytes=part_bytes,
                parallel=parallel,
                progress=lambda sent, _all: progress(before + sent, size),
            )

        may_replace = _has_no_index(store, index_key)
        for name in files:
            try:
                done[name] = put(name, replace=may_replace and name != INDEX_NAME)
            except StoreRefused as error:
                if error.code != "KeyExists" or not replace:
                    raise
                if name != INDEX_NAME:
                    _withdraw_index(store, index_key)
                    may_replace = True
                done[name] = put(name, replace=True)
    sent = sum(one.bytes_sent for one in done.values())
    index = done.pop(INDEX_NAME)
    etags = {name: one.etag for name, one in done.items()}
    return Uploaded(index_key, size, digest(index.etag, etags), sent)


def _withdraw_index(store: Access, key: str) -> None:
    """Overwrite an index with WITHDRAWN. Buckets with Object Lock retention require the checksum."""
    md5 = hashlib.md5(WITHDRAWN, usedforsecurity=False).digest()
    signed = {"Content-MD5": base64.b64encode(md5).decode()}
    store.ask(f"write {key!r}", "PUT", key, signed=signed, body=WITHDRAWN)


def _has_no_index(store: Access, key: str) -> bool:
    """Check whether the stored files are leftovers of an interrupted upload, and may be replaced.

    A client without read permission leaves them alone.
    """
    try:
        return store.head(key) is None
    except StoreRefused as error:
        if error.code != "AccessDenied":
            raise
        return False


def _open_checkpoint(folder: Path, opened: ExitStack) -> tuple[Mapping[str, Content], UpdateHeader]:
    """Validate a folder. Returns its files by name, the index last, and their joined header.

    Raises:
        UpdateError: A round would reject the update, with the same message.
    """
    paths = {path.name: path for path in folder.iterdir() if path.is_file()}
    if INDEX_NAME not in paths:
        raise UpdateError(
            f"the folder {folder} has no {INDEX_NAME} and does not contain exactly one "
            ".safetensors file: save the model into it"
        )
    index_file = opened.enter_context(FileContent(paths[INDEX_NAME]))
    check_header_length(index_file.size, index_file.size, HEADER_LIMIT)
    index = parse_index(bytes(index_file.read(0, index_file.size)))
    check_complete(index, paths)
    files = {name: opened.enter_context(FileContent(paths[name])) for name in index.tensors}
    headers = headers_of(
        index,
        lambda name, limit: header_of(files[name], safetensors, limit),
        HEADER_LIMIT - index_file.size,
    )
    return {**files, INDEX_NAME: index_file}, joined(headers, index.metadata)


def stored_etag(store: Access, key: str) -> str | None:
    """Compute the ETag that a round uses for the checkpoint in the folder ``key``.

    Returns None without an index, and "" if the index is invalid or lists missing files.
    """
    response = store.ask(
        f"read the index in {key!r}",
        "GET",
        f"{key}/{INDEX_NAME}",
        limit=HEADER_LIMIT,
        accept=(200, 404),
    )
    if response.status == 404:
        return None
    try:
        names = parse_index(response.body).tensors
    except UpdateError:
        return ""
    etags = {}
    for name in names:
        file = store.head(f"{key}/{name}")
        if file is None:
            return ""
        etags[name] = file.etag
    return digest(response.etag, etags)
