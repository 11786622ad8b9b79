"""Convert an ``.npz`` archive to safetensors, or reorder an ``.npy`` file, in bounded memory, without pickle."""

import errno
import io
import math
import shutil
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any

import numpy as np

from gradsharding._site.model_files.mapped import map_or_read
from gradsharding._site.model_files.writing import TensorToWrite, write_update
from gradsharding.errors import GradsShardingError, UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.header import IN_FILES, IN_MEMORY, byte_length
from gradsharding.formats.npy import TENSOR_NAME
from gradsharding.formats.serialize import bytes_of

_CHUNK_BYTES = 4 << 20
_MAX_HEADER_BYTES = 16 << 10
_MAX_ARRAYS = 140_000
"""About as many as the header of an update holds."""


def convert_npz(source: Path, target: Path, num_examples: int | None) -> None:
    """Write the arrays of an archive under their names, little-endian and in C order.

    Raises:
        UpdateError: The archive is damaged, or a member is not a numeric array.
    """
    try:
        with zipfile.ZipFile(source) as archive:
            if (count := len(archive.infolist())) > _MAX_ARRAYS:
                raise UpdateError(
                    f"the file {source} has {count:,} arrays, but the limit is {_MAX_ARRAYS:,}: "
                    "merge small arrays"
                )
            tensors: dict[str, TensorToWrite] = {}
            for member in archive.infolist():
                if member.is_dir() or member.filename.rpartition("/")[2].startswith("._"):
                    continue
                name = member.filename.removesuffix(".npy")
                if name == member.filename:
                    raise ValueError(f"{quoted(name)} is not an array")
                open_member = partial(archive.open, member)
                tensor = _tensor(name, open_member, member.file_size, target.parent)
                if tensors.setdefault(tensor.name, tensor) is not tensor:
                    raise ValueError(f"duplicate array {quoted(tensor.name)}")
            if not any(math.prod(tensor.shape) for tensor in tensors.values()):
                raise UpdateError(f"the file {source} contains no data: save the arrays into it")
            write_update(target, [tensors[name] for name in sorted(tensors)], num_examples)
    except Exception as error:  # Each decompressor has its own, and that of bzip2 is an OSError.
        is_from_disk = getattr(error, "errno", None) not in (None, errno.EINVAL)
        if is_from_disk or isinstance(error, GradsShardingError):
            raise
        raise UpdateError(
            f"the file {source} is not a valid .npz archive ({quoted(str(error))}): "
            "save it again with numpy.savez, or as .safetensors"
        ) from None


def convert_npy(source: Path, target: Path) -> None:
    """Write the same array little-endian and in C order. Raises UpdateError if it is invalid."""
    try:
        size = source.stat().st_size
        tensor = _tensor(TENSOR_NAME, lambda: source.open("rb"), size, target.parent)
    except ValueError as error:
        raise UpdateError(
            f"the file {source} is not a valid .npy file ({quoted(str(error))}): save it again"
        ) from None
    descr = np.dtype(IN_MEMORY[tensor.dtype]).newbyteorder("<").str
    header = {"descr": descr, "fortran_order": False, "shape": tuple(tensor.shape)}
    with target.open("wb") as file:
        np.lib.format.write_array_header_1_0(file, header)
        file.writelines(tensor.chunks)


def _tensor(
    name: str, open_array: Callable[[], IO[bytes]], file_size: int, scratch: Path
) -> TensorToWrite:
    with open_array() as file:
        shape, _, dtype = _read_header(file)
        size = file_size - file.tell()
    if dtype.hasobject:
        raise UpdateError(
            f"array {quoted(name)} holds pickled Python objects, which are never loaded: pass each "
            "numeric array to numpy.savez separately, as in numpy.savez(path, **arrays)"
        )
    if dtype.name not in IN_FILES:
        raise UpdateError(
            f"array {quoted(name)} has the unsupported dtype {quoted(str(dtype))}: leave it out or "
            "convert it; bfloat16 needs gradsharding.numpy.save_update"
        )
    if size != byte_length(IN_FILES[dtype.name], shape, name):
        raise ValueError(f"the size of {quoted(name)} does not match its shape")
    return TensorToWrite(name, IN_FILES[dtype.name], shape, _chunks(open_array, scratch))


def _read_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Return the shape, whether the order is Fortran's, and the dtype. Raises ValueError."""
    # NumPy reads as many bytes as a header declares, before it applies its own limit.
    front = io.BytesIO(file.read(_MAX_HEADER_BYTES))
    try:
        if np.lib.format.read_magic(front) == (1, 0):
            header = np.lib.format.read_array_header_1_0(front)
        else:
            header = np.lib.format.read_array_header_2_0(front)
    except Exception:  # noqa: BLE001 - NumPy evaluates the header, and passes on any error
        raise ValueError("the header of an array is damaged or too long") from None
    file.seek(front.tell())
    return header


def _chunks(open_array: Callable[[], IO[bytes]], scratch: Path) -> Iterator[memoryview]:
    with open_array() as file:
        shape, is_fortran, dtype = _read_header(file)
        if not is_fortran or not math.prod(shape):
            while block := file.read(_CHUNK_BYTES):
                yield bytes_of(np.frombuffer(block, dtype))
            return
        # Reordering needs random access, which a compressed member does not offer.
        with tempfile.TemporaryFile(dir=scratch) as copy:
            shutil.copyfileobj(file, copy)
            copy.flush()
            values = np.frombuffer(map_or_read(copy), dtype, math.prod(shape))
            array = values.reshape(shape, order="F")
            step = _CHUNK_BYTES // dtype.itemsize
            # Unlike array.flat, this iterator takes more than 32 dimensions.
            blocks = np.nditer(array, ["external_loop", "buffered"], order="C", buffersize=step)
            yield from (bytes_of(np.array(block)) for block in blocks)
