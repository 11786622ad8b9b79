"""Write and read the shards of a model as if they were the one file that the store holds.

Unfinished shards are in a subfolder. A loader finds a model only through its index, which is deleted
before the first old shard is replaced, and written after the last one.
"""

import hashlib
import os
import re
import shutil
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from gradsharding._shared.documents.keys import INDEX_SUFFIX
from gradsharding._site.model_files.filesystem import (
    remove_file,
    remove_path,
    replace_file,
    replacing,
)
from gradsharding._site.model_files.libraries import SHARDED_STEMS
from gradsharding._site.model_files.locating import read_header
from gradsharding._site.transport.objects.receiving import Partial, Write, sync_data
from gradsharding._site.transport.objects.shard_layout import Shard, ShardLayout
from gradsharding._site.transport.objects.verifying import Readable
from gradsharding.errors import StoreRefused
from gradsharding.formats import safetensors

_COPIED_BYTES = 1 << 20


def create_folder(folder: Path) -> None:
    """Create the folder for a model's shards. Raises StoreRefused if a file is in the way."""
    try:
        folder.mkdir(exist_ok=True)
    except FileExistsError:
        raise StoreRefused(
            f"{folder} is a file, but shards need a folder: choose another destination, or remove "
            "that file.",
            "Busy",
        ) from None


def join_shards(stored_header: bytes, files: Sequence[Path], target: Path) -> Path:
    """Write the stored file that these shards stand for, and return ``target``."""
    with target.open("wb") as joined:
        joined.write(stored_header)
        for file in files:
            with file.open("rb") as shard:
                shard.seek(read_header(file, safetensors).data_start)
                shutil.copyfileobj(shard, joined, _COPIED_BYTES)
    return target


class PartialShards(Partial):
    """The shards of a download into ``folder``."""

    def __init__(self, folder: Path, layout: ShardLayout) -> None:
        self._folder = folder
        self._layout = layout
        self.destination = folder
        self.path = folder / "shards.partial"
        self._unfinished = {shard: self.path / f"{shard.name}.partial" for shard in layout.shards}
        self._finished = {shard: folder / shard.name for shard in layout.shards}
        headers = b"".join([layout.stored_header, *(shard.header for shard in layout.shards)])
        self.identity = {"shards": hashlib.sha256(headers).hexdigest()}

    def is_allocated(self) -> bool:
        """Check that every shard is there with its header and size."""
        return _are_intact(self._unfinished)

    def allocate(self) -> None:
        """Create the shards with their headers, in place of those of any other download."""
        self._start_over()
        for shard, path in self._unfinished.items():
            with path.open("wb") as file:
                file.write(shard.header)
                file.truncate(shard.size)

    def writer(self) -> AbstractContextManager[Write]:
        """Return a writer that keeps no file open, since there may be hundreds."""
        return nullcontext(self._write)

    def _write(self, start: int, data: bytes) -> None:
        # The stored header is skipped: readers get the one from which the shards were made.
        end = start + len(data)
        for shard, path in self._unfinished.items():
            first = max(start, shard.start)
            last = min(end, shard.end)
            if first >= last:
                continue
            with path.open("rb+") as file:
                file.seek(len(shard.header) + first - shard.start)
                file.write(memoryview(data)[first - start : last - start])
                file.flush()
                sync_data(file.fileno())

    def reader(self) -> AbstractContextManager[Readable]:
        """Read the unfinished shards as the stored file."""
        return nullcontext(_JoinedShards(self._layout.stored_header, self._unfinished))

    def published(self) -> AbstractContextManager[Readable] | None:
        """Read the folder's model as the stored file, if it has exactly this layout."""
        layout = self._layout
        index = self._folder / layout.index_name
        found = index.read_bytes() if index.is_file() else None
        if found != layout.index or not _are_intact(self._finished):
            return None
        return nullcontext(_JoinedShards(layout.stored_header, self._finished))

    def fill_from(self, source: Path) -> None:
        """Cut a local copy of the stored file into the shards."""
        self._start_over()
        with source.open("rb") as stored:
            for shard, path in self._unfinished.items():
                stored.seek(shard.start)
                with path.open("wb") as file:
                    file.write(shard.header)
                    for at in range(shard.start, shard.end, _COPIED_BYTES):
                        file.write(stored.read(min(_COPIED_BYTES, shard.end - at)))

    def publish(self) -> None:
        """Replace the folder's model."""
        layout = self._layout
        remove_path(self._folder / layout.index_name)
        self.remove_stale()
        for shard in layout.shards:
            replace_file(self._unfinished[shard], self._finished[shard])
        if layout.index is not None:
            with replacing(self._folder / layout.index_name) as file:
                file.write(layout.index)
        remove_path(self.path)

    def remove_stale(self) -> None:
        """Delete the weights of earlier downloads that this one does not replace."""
        for path in list(self._earlier_weights()):
            if path.name not in self._layout.names:
                remove_path(path)

    def _earlier_weights(self) -> Iterator[Path]:
        # Indexes first, so that none outlasts its shards.
        for stem in SHARDED_STEMS:
            yield self._folder / f"{stem}{INDEX_SUFFIX}"
        yield from self._single_files()
        numbered = re.compile(rf"(model|{self._layout.stem})-\d+-of-\d+\.safetensors")
        yield from (path for path in self._folder.iterdir() if numbered.fullmatch(path.name))

    def _single_files(self) -> Iterator[Path]:
        """List the names of the model as one file, which loaders would prefer to the index."""
        for name in (self._layout.stored_name, f"{self._layout.stem}.safetensors"):
            if not (self._folder / name).is_dir():
                yield self._folder / name

    def _start_over(self) -> None:
        remove_path(self.path)
        self.path.mkdir()
        for file in self._single_files():  # an interrupted download without shards
            for suffix in (".partial", ".partial.journal"):
                remove_file(file.with_name(file.name + suffix))


def _are_intact(files: Mapping[Shard, Path]) -> bool:
    """Check the sizes and headers of shards, which the stored file's digest does not cover."""
    for shard, path in files.items():
        if not path.is_file() or path.stat().st_size != shard.size:
            return False
        with path.open("rb") as file:
            if file.read(len(shard.header)) != shard.header:
                return False
    return True


class _JoinedShards:
    """The stored file, read from its shards. A read ends with the shard in which it starts."""

    def __init__(self, stored_header: bytes, files: Mapping[Shard, Path]) -> None:
        self._header = stored_header
        self._files = files
        self._shards = list(files)
        self._starts = [shard.start for shard in files]
        self._position = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        self._position = offset + self._shards[-1].end if whence == os.SEEK_END else offset
        return self._position

    def read(self, size: int, /) -> bytes:
        start = self._position
        if start < len(self._header):
            data = self._header[start : start + size]
        else:
            shard = self._shards[bisect_right(self._starts, start) - 1]
            with self._files[shard].open("rb", buffering=0) as file:
                file.seek(len(shard.header) + start - shard.start)
                data = file.read(size)
        self._position += len(data)
        return data
