"""Read and write ``.safetensors`` headers: an 8-byte little-endian length and a JSON object.

This parser is stricter than the safetensors library: it rejects duplicate names, of which the
library keeps the last, and unknown tensor fields. Format:
https://huggingface.co/docs/safetensors/index#format
"""

from __future__ import annotations

import json
import math
import sys
from typing import TYPE_CHECKING, Any

from gradsharding.errors import UpdateError
from gradsharding.formats.header import (
    MAX_EXTENT,
    MAX_NAME,
    TensorEntry,
    UpdateHeader,
    byte_length,
    check_data_length,
    check_header_length,
    quoted,
    unsupported,
)
from gradsharding.formats.json_text import read_object
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    Entry = tuple[str, str, Sequence[int], int, int]
    """The fields of a TensorEntry."""

PYTORCH = {"format": "pt"}
"""Metadata that the transformers loader requires: names and shapes follow PyTorch conventions."""

_PREFIX = 8

_OTHER_FORMATS = {
    b"\x89HDF\r\n\x1a\n": "in HDF5 format, as Keras's .h5 files are",
    b"PK\x03\x04": "a zip archive, as .keras, .npz and .pt files are",
}


def write(tensors: Iterable[Entry], metadata: Mapping[str, str]) -> bytes:
    """Serialize a header, padded with spaces to a multiple of 8 bytes to align the data."""
    document: dict[str, Any] = {"__metadata__": dict(metadata)}
    for name, dtype, shape, start, end in tensors:
        document[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [start, end]}
    text = json.dumps(document, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(_PREFIX, "little") + text


def write_packed(
    tensors: Iterable[tuple[str, str, Sequence[int]]], metadata: Mapping[str, str]
) -> bytes:
    """Serialize the header of consecutive tensors, given the name, dtype and shape of each."""
    entries = []
    end = 0
    for name, dtype, shape in tensors:
        start = end
        end = end + math.prod(shape) * DTYPES[dtype]
        entries.append((name, dtype, shape, start, end))
    return write(entries, metadata)


def header_length(first: bytes, object_size: int, limit: int) -> int:
    """Determine the size of the header, including its length prefix.

    Args:
        first: At least the first 8 bytes of the object, or all of a smaller object.
        object_size: Size of the whole object, in bytes.
        limit: Maximum header size, in bytes.

    Returns:
        The offset of the data section.

    Raises:
        UpdateError: The object is too small, or the header exceeds ``limit``.
    """
    if len(first) < _PREFIX:
        raise UpdateError(f"the file is too small for a safetensors header: {object_size} bytes")
    length = _PREFIX + int.from_bytes(first[:_PREFIX], "little")
    for magic, description in _OTHER_FORMATS.items():
        if length > object_size and first[: len(magic)] == magic:
            raise UpdateError(f"the file is {description}: save the weights as safetensors")
    return check_header_length(length, object_size, limit)


def parse(header: bytes, object_size: int) -> UpdateHeader:
    """Parse and validate a header.

    Args:
        header: The first ``header_length`` bytes of the object.
        object_size: Size of the whole object, in bytes.

    Returns:
        The tensors in data order, and ``__metadata__``. Empty tensors at the same offset are
        sorted by name.

    Raises:
        UpdateError: The header is invalid or does not match the object size.
    """
    data_start = header_length(header, object_size, object_size)
    if len(header) < data_start:
        raise UpdateError(f"the header is truncated after {len(header)} of {data_start} bytes")
    document = read_object(header[_PREFIX:data_start], "header", _packed)
    metadata = _metadata(_unpacked(document.pop("__metadata__", None)))
    _check_unicode(document, metadata)
    tensors = [_tensor(name, _unpacked(document.pop(name))) for name in list(document)]
    # Break ties between empty tensors by name, so that equal data gives equal headers.
    tensors.sort(key=lambda tensor: (tensor.start, tensor.end, tensor.name))
    end = 0
    for tensor in tensors:
        if tensor.start != end:
            kind = "a gap" if tensor.start > end else "an overlap"
            start = tensor.start if tensor.start <= MAX_EXTENT else "more than 2^63 - 1"
            raise UpdateError(
                f"the data has {kind} before tensor {quoted(tensor.name)}, "
                f"which starts at {start} instead of {end}"
            )
        end = tensor.end
    check_data_length(end, data_start, object_size)
    return UpdateHeader(data_start, tuple(tensors), metadata)


def _check_unicode(document: dict[str, Any], metadata: dict[str, str]) -> None:
    """Reject unpaired surrogates, which Python parses from ``\\ud800`` but UTF-8 cannot encode."""
    try:
        "".join([*document, *metadata, *metadata.values()]).encode()
    except UnicodeEncodeError:
        raise UpdateError("the header contains invalid Unicode: an unpaired surrogate") from None


def _metadata(value: Any) -> dict[str, str]:
    """Validate ``__metadata__``. Null means no metadata, as in the safetensors library."""
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise UpdateError("invalid __metadata__: expected a JSON object of strings")
    for name, text in sorted(value.items(), key=lambda item: item[0] != "num_examples"):
        if isinstance(text, str):
            continue
        number = json.dumps(text) if type(text) in (int, float) else ""
        if name == "num_examples" and 0 < len(number) <= 20:
            raise UpdateError(
                f'num_examples in __metadata__ must be a string: write "{number}", not {number}'
            )
        raise UpdateError(f"the value of {quoted(name)} in __metadata__ must be a string")
    return value


_FIELDS = {"dtype", "shape", "data_offsets"}


def _packed(fields: dict[str, Any]) -> Any:
    """Turn a tensor's entry into a tuple, which takes far less memory than an object and lists.

    Entries are validated only later: which of several faults a rejection names is part of a plan.
    """
    if fields.keys() != _FIELDS:
        return fields
    shape = fields["shape"]
    offsets = fields["data_offsets"]
    if not isinstance(shape, list) or not isinstance(offsets, list):
        return fields
    return (fields["dtype"], tuple(shape), *offsets)


def _unpacked(value: Any) -> Any:
    """Undo ``_packed``. JSON itself has no tuples."""
    if not isinstance(value, tuple):
        return value
    dtype, shape, *offsets = value
    return {"dtype": dtype, "shape": list(shape), "data_offsets": offsets}


def _tensor(name: str, fields: Any) -> TensorEntry:
    if len(name) > MAX_NAME:
        raise UpdateError(
            f"the name of tensor {quoted(name)} has {len(name)} characters; "
            f"at most {MAX_NAME} are supported"
        )
    if not isinstance(fields, dict) or fields.keys() != _FIELDS:
        raise UpdateError(
            f"invalid entry for tensor {quoted(name)}: "
            "expected an object with exactly dtype, shape and data_offsets"
        )
    dtype = fields["dtype"]
    shape = fields["shape"]
    offsets = fields["data_offsets"]
    if not isinstance(dtype, str):
        raise UpdateError(f"invalid dtype of tensor {quoted(name)}: expected a string")
    if dtype not in DTYPES:
        raise unsupported(dtype, name)
    if not isinstance(shape, list):
        raise UpdateError(f"invalid shape of tensor {quoted(name)}: expected a list of integers")
    length = byte_length(dtype, shape, name)
    if (
        not isinstance(offsets, list)
        or len(offsets) != 2
        or not type(offsets[0]) is type(offsets[1]) is int
    ):
        raise UpdateError(f"invalid data_offsets of tensor {quoted(name)}: expected two integers")
    start, end = offsets
    if start < 0 or end - start != length:
        raise UpdateError(
            f"the data_offsets of tensor {quoted(name)} do not match its shape and dtype, "
            f"which require {length} bytes"
        )
    return TensorEntry(name, sys.intern(dtype), tuple(shape), start, end)
