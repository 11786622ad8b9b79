"""Format-independent representation and validation of update headers."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from gradsharding._shared.text import abbreviate
from gradsharding.errors import UpdateError
from gradsharding_reducer.task import DTYPES

MAX_DIMENSIONS = 64
"""The limit of NumPy and PyTorch. Multiplying out an unbounded shape would take quadratic time."""

MAX_NAME = 1000
"""Maximum characters in a tensor name, which bounds the cost of pattern matching."""

MAX_EXTENT = 2**63 - 1
"""Maximum size or offset."""

IN_FILES = {
    "float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16", "bool": "BOOL",
    "int64": "I64", "int32": "I32", "int16": "I16", "int8": "I8",
    "uint64": "U64", "uint32": "U32", "uint16": "U16", "uint8": "U8",
}  # fmt: skip
"""Safetensors names by the names that NumPy, PyTorch and JAX share. NumPy gets bfloat16 from
``ml_dtypes``."""

IN_MEMORY = {in_files: name for name, in_files in IN_FILES.items()}
"""The inverse of ``IN_FILES``."""


class TensorEntry(NamedTuple):
    """A tensor in an update.

    Attributes:
        name: The tensor's name.
        dtype: A supported safetensors dtype, such as ``F32``.
        shape: The tensor's dimensions.
        start: Offset of its first byte in the data section.
        end: Offset just past its last byte.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    start: int
    end: int


class AdditionalFile(NamedTuple):
    """The second or a later file of a multi-file update.

    Its data begins at byte ``data_start`` of the file, which is offset ``start`` in the
    concatenated data of all files.
    """

    start: int
    data_start: int


@dataclass(frozen=True, slots=True)
class UpdateHeader:
    """The parsed header of an update.

    Tensor offsets are relative to ``data_start``, so updates whose headers differ only in length
    or metadata have equal ``tensors``.

    Attributes:
        data_start: Offset of the data section in the file.
        tensors: The tensors in data order. They fill the data section without gaps, unless a
            round has selected only some of them.
        metadata: The string metadata in the header.
        further: The remaining files of a multi-file update.
        encodings: In a header from ``encoding.logical``, how each encoded tensor is stored.
    """

    data_start: int
    tensors: Sequence[TensorEntry]
    metadata: Mapping[str, str]
    further: tuple[AdditionalFile, ...] = ()
    encodings: Mapping[str, str] = field(default_factory=dict)


def quoted(text: str) -> str:
    """Format untrusted text for use in a message.

    Args:
        text: Text from a client, such as a tensor name.

    Returns:
        The quoted text, truncated to 80 characters, with control characters escaped.
    """
    return repr(text) if len(text) <= 80 else f"{text[:80]!r}…"


def listed(names: Sequence[str], limit: int = 3) -> str:
    """Format names as ``'a', 'b', 'c' and 2 more``."""
    return abbreviate(names, limit, quoted)


def unsupported(dtype: str, name: str) -> UpdateError:
    """Create the error for an unsupported dtype."""
    plain = dtype if re.fullmatch(r"[<>|=]?\w{1,20}", dtype, re.ASCII) else quoted(dtype)
    return UpdateError(f"unsupported dtype {plain} in tensor {quoted(name)}")


def byte_length(dtype: str, shape: list[Any] | tuple[Any, ...], name: str) -> int:
    """Return the size of a tensor of a supported dtype. Raises UpdateError for an invalid shape."""
    if len(shape) > MAX_DIMENSIONS:
        raise UpdateError(
            f"tensor {quoted(name)} has {len(shape)} dimensions; "
            f"at most {MAX_DIMENSIONS} are supported"
        )
    for dimension in shape:
        # Not isinstance(), which would accept bool.
        if type(dimension) is not int or not 0 <= dimension <= MAX_EXTENT:
            raise UpdateError(
                f"invalid shape of tensor {quoted(name)}: expected integers from 0 to 2^63 - 1"
            )
    # NumPy cannot create even an empty array if its other dimensions overflow.
    length: int = math.prod(filter(None, shape)) * DTYPES[dtype]
    if length > MAX_EXTENT:
        raise UpdateError(
            f"tensor {quoted(name)} is too large: its shape requires more than 2^63 - 1 bytes"
        )
    return 0 if 0 in shape else length


class HeaderTooLarge(UpdateError):
    """A header of ``length`` bytes exceeds its limit."""

    def __init__(self, message: str, length: int = 0) -> None:
        super().__init__(message)
        self.length = length


def check_header_length(length: int, object_size: int, limit: int) -> int:
    """Return ``length``. Raises UpdateError if it exceeds the object size or the limit."""
    if length > object_size:
        raise UpdateError(
            f"the header length ({length} bytes) exceeds the file size ({object_size} bytes): "
            "the file is truncated, or its format does not match its extension"
        )
    if length > limit:
        message = f"the header is too large: {length} bytes, but the limit is {limit}"
        raise HeaderTooLarge(message, length)
    return length


def check_data_length(needed: int, data_start: int, object_size: int) -> None:
    """Raise UpdateError unless the tensors exactly fill a non-empty data section."""
    available = object_size - data_start
    if needed == available == 0:
        # A ZeRO-3 model that is saved without gathering has all its tensor names but no data.
        raise UpdateError(
            "the file contains no data because all tensors are empty: "
            "gather partitioned parameters (ZeRO-3, FSDP) before saving"
        )
    if available < needed:
        raise UpdateError(
            f"the file is truncated: its tensors need {needed} bytes of data, "
            f"but it has {available}"
        )
    if available > needed:
        raise UpdateError(f"the file has {available - needed} trailing bytes after the last tensor")
