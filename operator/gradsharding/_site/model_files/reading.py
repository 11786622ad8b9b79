"""Read the tensors of a local model in chunks, and decode the encoded ones.

Unlike a memory mapping, this keeps no pages resident. No file stays open between chunks, so Windows
can replace or delete it after an error.
"""

from __future__ import annotations

import io
import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gradsharding._site.model_files import floats
from gradsharding._site.model_files.writing import TensorToWrite
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding_reducer.task import DTYPES, QUANTIZATIONS, stored_bytes

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    from gradsharding.formats import UpdateHeader
    from gradsharding_reducer.elements import Bytes, Doubles

_TILES_PER_READ = 8

_RUN_BUFFER_BYTES = 4096
"""Python's default of 128 KiB would also read the other ranks' columns between two runs."""

Part = tuple[slice, ...]
"""A box in a tensor: one slice for each dimension, with a start and a stop and without a step."""


class StoredTensor(NamedTuple):
    """A tensor in a file.

    Attributes:
        name: The tensor's name.
        dtype: The dtype of its values.
        shape: The shape of its values.
        encoding: The dtype or quantization in which they are stored.
        path: The file.
        offset: The position of the first stored byte in the file.
        version: Identifies the file's content when its header was read.
        wait: For a file that is still growing, ``GrowingFile.wait``. It then has no version.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    encoding: str
    path: Path
    offset: int
    version: tuple[int, int]
    wait: Callable[[int], None] | None = None

    @property
    def bytes(self) -> int:
        """The size of the values in the tensor's own dtype."""
        return math.prod(self.shape) * DTYPES[self.dtype]

    def stored(self) -> Iterator[memoryview]:
        """Yield the stored bytes. Raises UpdateError if the file changes."""
        end = self.offset + stored_bytes(self.encoding, math.prod(self.shape))
        size = stored_bytes(self.encoding, floats.TILE * _TILES_PER_READ)
        for at in range(self.offset, end, size):
            if self.wait is not None:
                self.wait(min(at + size, end))
            with self.path.open("rb") as file:
                file.seek(at)
                data = file.read(min(size, end - at))
            self._check_unchanged(is_complete=len(data) == min(size, end - at))
            yield memoryview(data)

    def tiles(self) -> Iterator[Doubles]:
        """Yield the exact values. Raises UpdateError for a scale that is not finite."""
        for number, data in enumerate(self.stored_tiles()):
            yield self.decoded(data)[: math.prod(self.shape) - number * floats.TILE]

    def stored_tiles(self) -> Iterator[memoryview]:
        """Yield the stored bytes of each tile."""
        return floats.stored_tiles(self.stored(), self.encoding)

    def decoded(self, data: memoryview) -> Doubles:
        """Decode one of ``stored_tiles`` as ``tiles`` does, but with any padding."""
        values = floats.decoded(data, self.encoding)
        if self.encoding in QUANTIZATIONS and not np.isfinite(values).all():
            raise UpdateError(
                f"tensor {quoted(self.name)} in {self.path} has a scale that is not finite: "
                "the file is damaged"
            )
        return values

    def plain(self) -> TensorToWrite:
        """Return the tensor in its own dtype, to be read on demand."""
        chunks = (
            self.stored()
            if self.encoding == self.dtype
            else (floats.encoded(values, self.dtype) for values in self.tiles())
        )
        return TensorToWrite(self.name, self.dtype, self.shape, chunks)

    def read(self) -> Bytes:
        """Return the bytes of all values in the tensor's own dtype."""
        data = np.empty(self.bytes, np.uint8)
        at = 0
        for chunk in self.plain().chunks:
            data[at : at + len(chunk)] = np.frombuffer(chunk, np.uint8)
            at += len(chunk)
        return data

    def read_range(self, start: int, stop: int) -> Bytes:
        """Return the bytes of consecutive values, counted in C order."""
        return self._read_runs([start], stop - start)

    def read_part(self, part: Part) -> Bytes:
        """Return the bytes of a part's values in C order, without reading the rest of the tensor."""
        return self._read_runs(*_runs(self.shape, part))

    def read_into(self, buffer: memoryview) -> None:
        """Fill a buffer with the stored bytes. Raises UpdateError if the file changes."""
        if self.wait is not None:
            self.wait(self.offset + buffer.nbytes)
        with self.path.open("rb") as file:
            file.seek(self.offset)
            size = file.readinto(buffer)
        self._check_unchanged(is_complete=size == buffer.nbytes)

    def check_values(self) -> None:
        """Raise UpdateError now if decoding the tensor would fail later."""
        if self.encoding in QUANTIZATIONS:
            for _ in self.tiles():
                pass

    def _read_runs(self, starts: Sequence[int], count: int) -> Bytes:
        """Read ``count`` values from each of the ascending positions, in the tensor's own dtype."""
        width = DTYPES[self.dtype]
        runs = np.empty((len(starts), count * width), np.uint8)
        if not runs.size:
            return runs.reshape(-1)
        if self.encoding == self.dtype:
            if self.wait is not None:
                self.wait(self.offset + (starts[-1] + count) * width)
            size = 0
            with io.BufferedReader(self.path.open("rb", buffering=0), _RUN_BUFFER_BYTES) as file:
                for run, start in zip(runs, starts, strict=True):
                    file.seek(self.offset + start * width)
                    size += file.readinto(run.data)
            self._check_unchanged(is_complete=size == runs.size)
        else:
            # Values share their scales, so decode the whole tiles around the runs.
            first = starts[0] // floats.TILE * floats.TILE
            last = math.ceil((starts[-1] + count) / floats.TILE) * floats.TILE
            length = min(last, math.prod(self.shape)) - first
            offset = self.offset + stored_bytes(self.encoding, first)
            decoded = self._replace(shape=(length,), offset=offset).read()
            for run, start in zip(runs, starts, strict=True):
                at = (start - first) * width
                run[:] = decoded[at : at + len(run)]
        return runs.reshape(-1)

    def _check_unchanged(self, *, is_complete: bool) -> None:
        has_changed = self.wait is None and _version(self.path.stat()) != self.version
        if has_changed or not is_complete:
            raise UpdateError(
                f"{self.path} changed while it was being read: finish writing it, then retry"
            )


def whole(shape: Sequence[int]) -> Part:
    """Return the part that covers a tensor."""
    return tuple(slice(0, size) for size in shape)


def shape_of(part: Part) -> tuple[int, ...]:
    """Return the shape of a part's values."""
    return tuple(span.stop - span.start for span in part)


def _runs(shape: Sequence[int], part: Part) -> tuple[list[int], int]:
    """Return where each run of a part's consecutive values starts, and the length of the runs."""
    sizes = shape_of(part)
    cut = [dimension for dimension, size in enumerate(shape) if sizes[dimension] != size]
    if not cut:
        return [0], math.prod(shape)
    innermost = cut[-1]
    starts = [part[innermost].start * math.prod(shape[innermost + 1 :])]
    for dimension in reversed(range(innermost)):
        stride = math.prod(shape[dimension + 1 :])
        indices = range(part[dimension].start, part[dimension].stop)
        starts = [index * stride + start for index in indices for start in starts]
    return starts, math.prod(sizes[innermost:])


def stored_tensors(headers: Mapping[Path, UpdateHeader]) -> dict[str, StoredTensor]:
    """List the tensors of files in data order, given their logical headers."""
    found = {}
    for path, header in headers.items():
        version = _version(path.stat())
        for name, dtype, shape, start, _ in header.tensors:
            encoding = header.encodings.get(name, dtype)
            offset = header.data_start + start
            found[name] = StoredTensor(name, dtype, shape, encoding, path, offset, version)
    return found


def decoded_tensors(headers: Mapping[Path, UpdateHeader]) -> dict[str, Bytes]:
    """Decode the encoded tensors of files into memory, as the bytes of their own dtypes."""
    encoded = {path: header for path, header in headers.items() if header.encodings}
    return {
        name: tensor.read()
        for name, tensor in stored_tensors(encoded).items()
        if tensor.encoding != tensor.dtype
    }


def _version(state: os.stat_result) -> tuple[int, int]:
    return state.st_size, state.st_mtime_ns
