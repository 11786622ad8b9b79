"""Read and validate the content of an update, on disk or in memory."""

from __future__ import annotations

import hashlib
import os
import threading
from abc import ABC, abstractmethod
from bisect import bisect_right
from itertools import accumulate, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Self

from gradsharding._shared.store.s3.multipart import joined_etag
from gradsharding._site.model_files.file_errors import naming
from gradsharding._site.transport.sources.digests import Fingerprint, md5_batch_size, md5_each
from gradsharding.errors import UpdateError
from gradsharding.formats import FRONT_BYTES, HEADER_LIMIT, format_of, safetensors, suffixes
from gradsharding.formats.metadata.encoding import as_update, check_marked
from gradsharding.formats.metadata.num_examples import (
    NUM_EXAMPLES,
    NUM_EXAMPLES_OBJECT_METADATA,
    read_num_examples,
)
from gradsharding.formats.names import incomplete_reason
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from typing import Any

    from numpy.typing import ArrayLike

    from gradsharding._site.model_files.growing import GrowingFile
    from gradsharding.formats import Format, UpdateHeader
    from gradsharding.formats.header import TensorEntry

    Update = Mapping[str, ArrayLike] | str | os.PathLike[str]
    StoredTensor = tuple[TensorEntry, "Content", int]
    """A tensor, its file, and the offset of that file's data."""


_BLOCK_BYTES = 256 << 10
"""Small enough to stay in the CPU's cache between reading and hashing."""
_SENT_BYTES = 64 << 10
"""Small, because a slow connection must accept each block within the 10 s connect timeout."""


class Content(ABC):
    """The bytes to upload. A context manager; reads are thread-safe."""

    size: int
    is_quick_to_check = False
    """Whether ``check_unchanged`` takes constant time."""
    is_growing = False
    """Whether a read may have to wait for its bytes."""
    fingerprint: bytes | None = None
    """The ``Fingerprint`` of all bytes when the content was opened, if it was computed."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:  # noqa: B027 (a file has something to close)
        """Release any open file."""

    @abstractmethod
    def read(self, start: int, end: int) -> bytes | memoryview:
        """Read bytes ``[start, end)``. Raises UpdateError if the content was truncated."""

    @abstractmethod
    def check_unchanged(self) -> None:
        """Raise UpdateError if the content has changed since it was opened."""

    def blocks(
        self, start: int, end: int, size: int = _BLOCK_BYTES
    ) -> Iterator[bytes | memoryview]:
        """Read a range in blocks, so that only one block of a file is in memory."""
        for at in range(start, end, size):
            yield self.read(at, min(at + size, end))

    def parts(self, part_bytes: int) -> dict[int, tuple[int, int]]:
        """Map each part number, starting at 1, to its byte range."""
        starts = range(0, self.size, part_bytes)
        return {
            number: (start, min(start + part_bytes, self.size))
            for number, start in enumerate(starts, 1)
        }

    def md5(self, start: int, end: int) -> Any:
        """Hash a range as stores do for the ETag of a part. Not used for security."""
        digest = hashlib.md5(usedforsecurity=False)
        for block in self.blocks(start, end):
            digest.update(block)
        return digest

    def md5_batches(
        self, spans: Mapping[int, tuple[int, int]]
    ) -> Iterator[dict[int, tuple[int, int]]]:
        """Group parts, in their order, into those that ``md5_each`` can hash together."""
        # In a batch, the first part would wait until the last one is written.
        size = 1 if self.is_growing or len(spans) == 1 else md5_batch_size()
        for _, group in groupby(spans, lambda number: spans[number][1] - spans[number][0]):
            equal = list(group)
            for at in range(0, len(equal), size):
                yield {number: spans[number] for number in equal[at : at + size]}

    def part_md5s(self, spans: Mapping[int, tuple[int, int]]) -> Iterator[tuple[int, str]]:
        """Yield the number and hexadecimal MD5 of each part, hashing one batch at a time."""
        for batch in self.md5_batches(spans):
            rows = zip(*(self.blocks(*span) for span in batch.values()), strict=True)
            yield from zip(batch, md5_each(rows, len(batch)), strict=True)

    def etag(self, part_bytes: int, report: Callable[[int], None] | None = None) -> str:
        """Compute the ETag of an upload in parts of this size. ``report`` gets the bytes so far."""
        spans = self.parts(part_bytes)
        etags = {}
        for number, md5 in self.part_md5s(spans):
            etags[number] = md5
            if report is not None:
                report(spans[number][1])
        return etags[1] if len(etags) == 1 else joined_etag(etags)


class FileContent(Content):
    """The content of a file, which stays open."""

    is_quick_to_check = True

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = path.open("rb", buffering=0)
        self._position_lock = threading.Lock()
        self.initial_state = self._state()
        """The size and modification time when the file was opened."""
        self.size = self.initial_state[0]

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def read(self, start: int, end: int) -> bytes:
        """Read a range. Raises UpdateError if the file was truncated."""
        found = []
        with naming(self._path), self._position_lock:  # Windows has no pread
            self._file.seek(start)
            while start < end:
                if not (block := self._file.read(end - start)):
                    raise file_changed(self._path)
                found.append(block)
                start += len(block)
        return b"".join(found)  # does not copy a single block

    def check_unchanged(self) -> None:
        """Raise UpdateError if the file was modified since it was opened."""
        if self._state() != self.initial_state:
            raise file_changed(self._path)

    def _state(self) -> tuple[int, int]:
        state = os.fstat(self._file.fileno())
        return state.st_size, state.st_mtime_ns


def file_changed(path: Path) -> UpdateError:
    """Build the error for a file that was modified during its upload."""
    return UpdateError(
        f"the file {path} changed while it was being uploaded: "
        "finish writing it, then upload it again"
    )


class GrowingContent(FileContent):
    """The content of a temporary file that this process is still writing."""

    is_growing = True

    def __init__(self, file: GrowingFile) -> None:
        super().__init__(file.path)
        self._growing = file
        self.size = file.size

    def read(self, start: int, end: int) -> bytes:
        """Wait for a range, and read it. Raises the writer's error."""
        self._growing.wait(end)
        return super().read(start, end)

    def check_unchanged(self) -> None:
        """Do nothing: the writer only appends."""


class MemoryContent(Content):
    """The concatenation of several buffers."""

    def __init__(self, pieces: Sequence[memoryview]) -> None:
        self._pieces = pieces
        self._ends = [*accumulate(map(len, pieces))]
        self.fingerprint = self._state()
        self.size = self._ends[-1]

    def read(self, start: int, end: int) -> bytes | memoryview:
        """Read a range, copying only if it spans several buffers."""
        overlaps = _overlaps(self._ends, start, end)
        found = [self._pieces[number][first:last] for number, first, last in overlaps]
        return found[0] if len(found) == 1 else b"".join(found)

    def snapshot(self) -> MemoryContent:
        """Copy the content. Raises UpdateError if it changed during the copy."""
        copy = MemoryContent([memoryview(b"".join(self._pieces))])
        self.check_unchanged()
        return copy

    def check_unchanged(self) -> None:
        """Raise UpdateError if the tensors were modified.

        Reads all of them, because a training step may change only some rows of one tensor.
        """
        if self._state() != self.fingerprint:
            raise UpdateError(
                "the tensors changed while they were being uploaded: "
                "do not modify them until the upload returns, or pass snapshot=True"
            )

    def _state(self) -> bytes:
        found = Fingerprint()
        for piece in self._pieces:
            for at in range(0, len(piece), _BLOCK_BYTES):
                found.update(piece[at : at + _BLOCK_BYTES])
        return found.finish()


class ContentWithHeader(Content):
    """A new header, followed by ranges ``(content, start, end)`` that are read on demand."""

    def __init__(self, header: bytes, ranges: Sequence[tuple[Content, int, int]]) -> None:
        self._header = header
        self._ranges = ranges
        self._originals = dict.fromkeys(content for content, _, _ in ranges)
        self._ends = [*accumulate((end - start for _, start, end in ranges), initial=len(header))]
        self.size = self._ends[-1]
        self.is_quick_to_check = all(original.is_quick_to_check for original in self._originals)
        self.is_growing = any(original.is_growing for original in self._originals)

    def read(self, start: int, end: int) -> bytes | memoryview:
        """Read a range. Raises UpdateError if an original was truncated."""
        found: list[bytes | memoryview] = []
        for number, first, last in _overlaps(self._ends, start, end):
            if number == 0:
                found.append(self._header[first:last])
            else:
                content, offset, _ = self._ranges[number - 1]
                found.append(content.read(offset + first, offset + last))
        return found[0] if len(found) == 1 else b"".join(found)

    def check_unchanged(self) -> None:
        """Raise UpdateError if an original has changed."""
        for content in self._originals:
            content.check_unchanged()


def _overlaps(ends: Sequence[int], start: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Split ``[start, end)`` at the ends of consecutive pieces, into ranges within each piece."""
    for number in range(bisect_right(ends, start), len(ends)):
        begins = ends[number - 1] if number else 0
        if begins >= end:
            break
        yield number, max(start, begins) - begins, min(end, ends[number]) - begins


def with_metadata(content: Content, added: Mapping[str, str]) -> Content:
    """Return a safetensors file with further entries in its ``__metadata__``."""
    header = header_of(content, safetensors, HEADER_LIMIT)
    metadata = dict(sorted({**header.metadata, **added}.items()))
    data = content, header.data_start, content.size
    return ContentWithHeader(safetensors.write(header.tensors, metadata), [data])


def merged(tensors: Iterable[StoredTensor], metadata: Mapping[str, str]) -> Content:
    """Present tensors of one or more files as one safetensors file, without a copy."""
    # Wide dtypes go first, which aligns every tensor for loaders that map the file.
    ordered = sorted(tensors, key=lambda tensor: -DTYPES[tensor[0].dtype])
    entries = (entry[:3] for entry, _, _ in ordered)
    header = safetensors.write_packed(entries, dict(sorted(metadata.items())))
    ranges = [(file, start + entry.start, start + entry.end) for entry, file, start in ordered]
    return ContentWithHeader(header, ranges)


class Body:
    """Bytes ``[start, end)`` as a streaming request body, read again for each attempt."""

    def __init__(self, content: Content, start: int, end: int) -> None:
        self._content = content
        self._start = start
        self._end = end

    def __iter__(self) -> Iterator[bytes | memoryview]:
        return self._content.blocks(self._start, self._end, _SENT_BYTES)


def content_of(
    update: Update | Content, key: str, num_examples: int | None, *, snapshot: bool = False
) -> Content:
    """Open a file, or serialize tensors without copying unless ``snapshot`` is set.

    Raises:
        UpdateError: The tensors cannot be serialized.
    """
    # Imported here, so that importing the client stays fast.
    from gradsharding._site.model_files.growing import GrowingFile

    if isinstance(update, Content):
        return update
    if isinstance(update, GrowingFile):
        return GrowingContent(update)
    if isinstance(update, (str, os.PathLike)):
        return FileContent(Path(update))
    from gradsharding.formats.serialize import to_buffers

    if not key.endswith(".safetensors"):
        raise UpdateError(f"invalid key {key!r}: a key for tensors must end with .safetensors")
    try:
        found = MemoryContent(to_buffers(update, 1 if num_examples is None else num_examples))
        return found.snapshot() if snapshot else found
    except ValueError as error:
        raise UpdateError(str(error)) from None
    except (TypeError, RuntimeError) as error:  # raised when numpy converts a PyTorch tensor
        raise UpdateError(
            f"cannot convert the tensors to numpy arrays ({error}): "
            "save a PyTorch model with gradsharding.torch.save_update"
        ) from None


def check_update(
    content: Content, key: str, num_examples: int | None, *, weighted: bool
) -> tuple[UpdateHeader, dict[str, str]]:
    """Validate an update as a round does. Returns its logical header and its object's metadata.

    Raises:
        UpdateError: A round would reject the update, with the same message.
    """
    format_ = format_of(key)
    if format_ is None:
        raise UpdateError(f"invalid update key {key!r}: it must end with {suffixes()}")
    if (why := incomplete_reason(key)) is not None:
        raise why
    header = as_update(header_of(content, format_, HEADER_LIMIT))
    check_marked(header)
    return header, weight_metadata(header.metadata, num_examples, weighted=weighted)


def header_of(content: Content, format_: Format, limit: int) -> UpdateHeader:
    """Parse a header of at most ``limit`` bytes. Raises UpdateError."""
    first = bytes(content.read(0, min(FRONT_BYTES, content.size)))
    length = format_.header_length(first, content.size, limit)
    header = first[:length] if length <= len(first) else bytes(content.read(0, length))
    return format_.parse(header, content.size)


def weight_metadata(
    in_file: Mapping[str, str], num_examples: int | None, *, weighted: bool
) -> dict[str, str]:
    """Return the number of examples as object metadata, unless the file already has it.

    Raises:
        UpdateError: The number is not a valid weight, or conflicts with the one in the file.
    """
    given = {} if num_examples is None else {NUM_EXAMPLES_OBJECT_METADATA: str(num_examples)}
    read_num_examples(in_file, given, required=weighted)
    # An output's total is no substitute, even if it is equal: a round ignores that of its own model.
    if NUM_EXAMPLES in in_file:
        return {}
    return given
