"""Open the files of a checkpoint, and present them as one safetensors file without a copy."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple, Self

from gradsharding._site.transport.sources.content import (
    Content,
    FileContent,
    file_changed,
    header_of,
    merged,
)
from gradsharding.formats import MODEL_HEADER_LIMIT, checkpoint, foreign, safetensors
from gradsharding.formats.header import check_header_length
from gradsharding.formats.metadata.encoding import describe, encoded_tensors, logical

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from gradsharding.formats import UpdateHeader

_MAX_OPEN_FILES = 64
"""A checkpoint may have 500 files, and macOS allows a process 256 descriptors by default."""


class ModelFile(NamedTuple):
    """One file of a model, and its header as it is stored."""

    content: Content
    header: UpdateHeader


class OpenFiles:
    """Any number of files, of which only the most recently read stay open. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: dict[Path, FileContent] = {}
        """From the least to the most recently used."""
        self._states: dict[Path, tuple[int, int]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            for file in self._open.values():
                file.close()

    def add(self, path: Path) -> Content:
        """Open a file. Its content can be read until this context ends."""
        with self._lock:
            file = FileContent(path)
            self._states[path] = file.initial_state
            self._keep(path, file)
        return _Shard(self, path, file.size)

    def read(self, path: Path, start: int, end: int) -> bytes:
        """Read a range. Raises UpdateError if the file has changed since it was added."""
        with self._lock:
            file = self._open.pop(path, None) or self._reopen(path)
            self._keep(path, file)
            data = file.read(start, end)
            file.check_unchanged()
        return data

    def _reopen(self, path: Path) -> FileContent:
        try:
            file = FileContent(path)
        except FileNotFoundError:
            raise file_changed(path) from None
        if file.initial_state != self._states[path]:
            file.close()
            raise file_changed(path)
        return file

    def _keep(self, path: Path, file: FileContent) -> None:
        self._open[path] = file
        if len(self._open) > _MAX_OPEN_FILES:
            oldest = next(iter(self._open))
            self._open.pop(oldest).close()


class _Shard(Content):
    """One of ``OpenFiles``. Each read checks its file, so an upload need not check all per part."""

    def __init__(self, files: OpenFiles, path: Path, size: int) -> None:
        self._files = files
        self._path = path
        self.size = size

    def read(self, start: int, end: int) -> bytes:
        return self._files.read(self._path, start, end)

    def check_unchanged(self) -> None:
        self.read(0, 0)


def open_shards(index_path: Path, opened: OpenFiles) -> tuple[list[ModelFile], Mapping[str, str]]:
    """Validate a checkpoint. Returns the files that its index lists, and their common metadata.

    Raises:
        UpdateError: A file is missing or invalid, or contradicts the index or another file.
    """
    size = index_path.stat().st_size
    folder = index_path.parent
    check_header_length(size, size, MODEL_HEADER_LIMIT)
    index = checkpoint.parse_index(index_path.read_bytes())
    checkpoint.check_complete(index, [path.name for path in folder.iterdir() if path.is_file()])
    for name in index.tensors:
        foreign.check_file(folder / name)
    contents = {name: opened.add(folder / name) for name in index.tensors}
    headers = checkpoint.headers_of(
        index,
        lambda name, limit: header_of(contents[name], safetensors, limit),
        MODEL_HEADER_LIMIT - size,
        total=MODEL_HEADER_LIMIT,
    )
    whole = checkpoint.joined([logical(header) for header in headers], index.metadata)
    return list(map(ModelFile, contents.values(), headers, strict=True)), whole.metadata


def as_one_file(
    files: Sequence[ModelFile],
    metadata: Mapping[str, str],
    takes: Callable[[str], bool] = lambda _name: True,
) -> Content:
    """Present the tensors whose names ``takes`` accepts as one safetensors file.

    Equal files give equal bytes, so the upload of the result is idempotent and can resume.
    """
    tensors = [
        (entry, file.content, file.header.data_start)
        for file in files
        for entry in file.header.tensors
        if takes(entry.name)
    ]
    # Each file describes only its own encoded tensors.
    encodings = {
        name: encoded
        for file in files
        for name, encoded in encoded_tensors(file.header).items()
        if takes(name)
    }
    return merged(tensors, {**metadata, **describe(encodings)})
